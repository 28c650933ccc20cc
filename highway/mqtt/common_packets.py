"""Decode the packets with which most clients connect, subscribe and leave, in a fraction of the usual time.

A sensor sends them each time it wakes. The C module splits a complete packet into its fields if it is valid and usual:

- CONNECT of 3.1.1 or 5.0, with a client id. Its properties are numbers, and its will has none.
- SUBSCRIBE of at most 4 KiB, without properties and without a shared subscription.
- In both, names and topics are printable ASCII, and a topic has at most 200 bytes.

For any other packet, and without the C module, the result is None. The `decode` method of the packet's class then reads
it field by field. Only that method names errors.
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

# The first arguments of `ConnectPacket`, `Will` and `Subscription`.
_Connect: TypeAlias = tuple[int, str, bool, int, str | None, bytes | None]
_Will: TypeAlias = tuple[bytes, bytes, int, bool]
_Subscription: TypeAlias = tuple[bytes, int, bool, bool, int]


@prefer_c
def split_connect(_body: bytes, /) -> tuple[_Connect, _Will | None, list[tuple[int, int]]] | None:
    """Return the fields, the will and the properties of a usual CONNECT. Only the C version finds them."""
    return None


@prefer_c
def split_subscribe(_body: bytes, _version: int, /) -> tuple[int, list[_Subscription]] | None:
    """Return the packet id and the subscriptions of a usual SUBSCRIBE. Only the C version finds them."""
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


# By the first byte. Each function takes the whole body of a packet, and the version of the connection.
USUAL_DECODERS: dict[int, Callable[[bytes, int], Packet | None]] = {
    0x10: _connect,
    0x82: _subscribe,
    0xC0: _pingreq,
    0xE0: _disconnect,
}
