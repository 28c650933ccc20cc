"""The topics of Sparkplug B. A bridge may have added a prefix.

[<prefix>/]spBv1.0/<group>/<message type>/<edge node>[/<device>]
"""

from typing import NamedTuple

from highway.config.forwarders.unpack import SPARKPLUG_NAMESPACE
from highway.mqtt.topics import intersection

BIRTH, DATA, DEATH = "BIRTH", "DATA", "DEATH"


class Address(NamedTuple):
    """The parts of a Sparkplug topic."""

    levels: list[str]
    node_key: str  # the topic of the node without the message type
    group: str
    node: str
    device: str  # "" for the node itself
    kind: str


def address_of(topic_name: bytes) -> Address | None:
    """Return the parts of a topic; None unless it is that of a birth, of data or of a death."""
    levels = topic_name.decode().split("/")
    if SPARKPLUG_NAMESPACE not in levels:
        return None
    end = levels.index(SPARKPLUG_NAMESPACE) + 1
    match levels[end:]:
        case [group, "NBIRTH" | "NDATA" | "NDEATH" as message_type, node]:
            device = ""
        case [group, "DBIRTH" | "DDATA" | "DDEATH" as message_type, node, device] if device:
            pass
        case _:
            return None
    return Address(levels, "/".join([*levels[:end], group, node]), group, node, device, message_type[1:])


def birth_topic(node_key: str, device: str = "") -> bytes:
    """Return the topic of a node's NBIRTH, or of a device's DBIRTH."""
    start, _, node = node_key.rpartition("/")
    return (f"{start}/DBIRTH/{node}/{device}" if device else f"{start}/NBIRTH/{node}").encode()


def life_cycle_filters(topic_filter: str) -> list[bytes]:
    """Return narrower filters with the same births and deaths, so that a search can skip the data."""
    levels = topic_filter.split("/")
    if SPARKPLUG_NAMESPACE not in levels:
        return [topic_filter.encode()]
    start = "/".join(levels[: levels.index(SPARKPLUG_NAMESPACE) + 1])
    wanted = (f"{start}/+/{rest}" for rest in ("NBIRTH/+", "NDEATH/+", "DBIRTH/+/+", "DDEATH/+/+"))
    return list(filter(None, (intersection(topic_filter.encode(), one.encode()) for one in wanted)))
