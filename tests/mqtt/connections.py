"""Generate the packets of a connection, and compare its events."""

from hypothesis import strategies as st

from highway.mqtt import AckPacket, PingreqPacket, PublishPacket, PubrelPacket, encode_publish
from highway.mqtt.acks import PubackPacket, PubcompPacket, PubrecPacket
from tests.mqtt.strategies import (
    acknowledgements,
    connects,
    disconnects,
    message_blocks,
    packet_ids,
    payloads,
    subscribes,
    topic_names,
    unsubscribes,
    versions,
)


def flat(events):
    """Return the events as values, with runs of acknowledgements taken apart, to compare streams that were split differently."""
    for event in events:
        if isinstance(event, PublishPacket):
            head = event.topic_name, event.qos, event.retain, event.dup, event.packet_id
            yield (*head, event.properties, event.payload)
        elif isinstance(event, AckPacket):
            for packet_id in event.packet_ids:
                yield (type(event), packet_id, event.reason_code, event.properties)
        else:
            yield event


@st.composite
def publishes(draw, version):
    qos = draw(st.integers(0, 2))
    return encode_publish(
        version,
        draw(st.one_of(st.sampled_from([b"a/b", b"highway/A1/telemetry"]), topic_names)),
        draw(payloads),
        qos=qos,
        retain=draw(st.booleans()),
        dup=qos > 0 and draw(st.booleans()),
        packet_id=draw(packet_ids),
        properties=draw(message_blocks(version)),
    )


@st.composite
def streams(draw):
    """Generate (version, packets) of a valid connection."""
    version = draw(versions)
    kinds = [PubackPacket, PubrecPacket, PubrelPacket, PubcompPacket]
    control = st.one_of(
        subscribes(version),
        unsubscribes(version),
        st.just(PingreqPacket()),
        *(acknowledgements(version, kind) for kind in kinds),
    ).map(lambda packet: packet.encode(version))
    middle = draw(st.lists(st.one_of(publishes(version), publishes(version), control), max_size=15))
    first = draw(connects(version, with_method=False)).encode()
    return [first, *middle, draw(disconnects(version)).encode(version)]
