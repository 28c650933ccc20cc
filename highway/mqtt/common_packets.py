"""Fast decoders for the most common forms of CONNECT, SUBSCRIBE, PINGREQ and DISCONNECT.

A sleeping sensor connects and subscribes each time it wakes. The C module decodes these complete, valid packets:

- CONNECT of 3.1.1 or 5.0, with a client id. All properties are integers, and the will has no properties.
- SUBSCRIBE of at most 4 KiB, without properties and without a shared subscription.
- In both packet types, names and topics must be printable ASCII, and a topic may have at most 200 bytes.

A fast decoder returns None for any other packet, or if it needs the C module and that module is missing. The caller
then falls back to the `decode` method of the packet's class. Only that method reports errors.
"""

from collections.abc import Callable
from itertools import starmap
from typing import TypeAlias

from highway.mqtt.acks import DisconnectPacket
from highway.mqtt.connect import ConnectPacket, Will
from highway.mqtt.packets import Packet, PingreqPacket
from highway.mqtt.properties import Properties
from highway.mqtt.subscribe import SubscribePacket, Subscription
from highway.speedups import prefer_c

# The tuples that the C module returns: the leading constructor arguments of `ConnectPacket`, `Will` and `Subscription`.
_Connect: TypeAlias = tuple[int, str, bool, int, str | None, bytes | None]
_Will: TypeAlias = tuple[bytes, bytes, int, bool]
_Subscription: TypeAlias = tuple[bytes, int, bool, bool, int]


@prefer_c
def split_connect(_body: bytes, /) -> tuple[_Connect, _Will | None, list[tuple[int, int]]] | None:
    """Split a common form of CONNECT into (fields, will, properties), or return None if it needs the full decoder.

    Only the C module implements this fast path. The Python fallback always returns None.
    """
    return None


@prefer_c
def split_subscribe(_body: bytes, _version: int, /) -> tuple[int, list[_Subscription]] | None:
    """Split a common form of SUBSCRIBE into (packet id, subscriptions), or return None if it needs the full decoder.

    Only the C module implements this fast path. The Python fallback always returns None.
    """
    return None


def _connect(body: bytes, _version: int) -> ConnectPacket | None:
    parts = split_connect(body)
    if parts is None:
        return None
    fields, will, properties = parts
    return ConnectPacket(*fields, will and Will(*will), Properties(properties))


def _subscribe(body: bytes, version: int) -> SubscribePacket | None:
    parts = split_subscribe(body, version)
    if parts is None:
        return None
    packet_id, subscriptions = parts
    return SubscribePacket(packet_id, list(starmap(Subscription, subscriptions)))


def _pingreq(body: bytes, _version: int) -> PingreqPacket | None:
    return None if body else PingreqPacket()


def _disconnect(body: bytes, _version: int) -> DisconnectPacket | None:
    return None if body else DisconnectPacket()


# A packet's first byte -> its fast decoder. A decoder takes the complete packet body and the connection's MQTT version.
USUAL_DECODERS: dict[int, Callable[[bytes, int], Packet | None]] = {
    0x10: _connect,
    0x82: _subscribe,
    0xC0: _pingreq,
    0xE0: _disconnect,
}
