"""Keep the birth certificates of Sparkplug B as retained messages.

Edge nodes publish birth certificates without RETAIN, so an application that connects later must ask each node for a new
one. The specification's "Sparkplug Aware MQTT Server" retains a copy below `$sparkplug/certificates/`:

    spBv1.0/<group>/NBIRTH/<edge node>            [tck-id-conformance-mqtt-aware-nbirth-mqtt-topic]
    spBv1.0/<group>/DBIRTH/<edge node>/<device>   [tck-id-conformance-mqtt-aware-dbirth-mqtt-topic]
"""

from collections.abc import Iterator

from highway.broker.logs.batch import Batch
from highway.broker.message import split_publisher
from highway.mqtt import PublishPacket, publish_first_byte
from highway.mqtt.topics import MAX_TOPIC_BYTES
from highway.storage import FLAG_QOS_MASK

PREFIX = b"$sparkplug/certificates/"
_LEVELS = {b"NBIRTH": 4, b"DBIRTH": 5}


def is_birth(topic_name: bytes) -> bool:
    """Return whether a topic is a Sparkplug NBIRTH or DBIRTH topic, and is short enough to take `PREFIX`."""
    if len(PREFIX) + len(topic_name) > MAX_TOPIC_BYTES:
        return False
    levels = topic_name.split(b"/")
    return levels[0] == b"spBv1.0" and len(levels) > 3 and _LEVELS.get(levels[2]) == len(levels)


def certificates(batch: Batch) -> Iterator[PublishPacket]:
    """Yield the messages to retain for the birth certificates in a batch."""
    births = {route for route in set(batch.routes) if is_birth(route.topic_name)}
    if not births:
        return
    for route, flags, properties, payload in zip(
        batch.routes, batch.flags, batch.properties, batch.payloads, strict=True
    ):
        if route in births:
            _, block = split_publisher(flags, properties)
            first_byte = publish_first_byte(flags & FLAG_QOS_MASK, retain=True)
            yield PublishPacket(PREFIX + route.topic_name, first_byte, payload, properties=block)
