"""Messages with the properties that a bridge adds."""

from tests.harness import packets5

TRAIL = [("hops", "1"), ("original-time", "1790000000000")]


def message(payload, sequence, *, producer="gateway", own=(), topic="a/1", **more):
    pairs = [*own, *TRAIL, ("producer", producer), ("sequence", str(sequence))]
    return packets5.publish(topic, payload, qos=1, packet_id=1, user_property=pairs, **more)


def pairs_of(received):
    return [value for name, value in received.properties if name == "user_property"]
