"""Wills: published when a connection ends without DISCONNECT, after their delay, and after a crash of the broker.

A will is stored when its CONNECT is answered, and deleted when it is published or its client sends DISCONNECT. If the
broker finds a will when it starts, the connection ended with the broker. The broker then gives the client some time to
reconnect (`limits.will_grace`) before it publishes the will. The client may return under a new id: see `left_wills`. Each
client has at most one will, that of its newest connection.

The access rules are checked when a will is published, for the user of the CONNECT, because they may have changed since,
even while the broker was stopped.

Wills count in `memory_budget`: a large one with what exceeds the usual size, and one that waits without a session in full.
Without room, a large will is refused at CONNECT, and one without a session is published at once, as MQTT allows.
"""

import logging
import struct
from collections.abc import Container, Iterable, Mapping
from hashlib import blake2b

from highway.broker.access.authentication import Identity
from highway.broker.access.authorisation import Right
from highway.broker.core import Core, Puts
from highway.broker.extensions.bridge_properties import FLAG_WILL
from highway.broker.memory_budget import LIMIT
from highway.broker.sessions.session import Session
from highway.broker.turns import TimerHandle
from highway.errors import ProtocolError, StorageError
from highway.log_lines import about
from highway.mqtt import PublishPacket, Will, publish_first_byte
from highway.stored_keys import WILL

from .denials import Denial, note_denied
from .dispatcher import Dispatcher
from .left_wills import LeftWills

logger = logging.getLogger("highway.broker")

_STORED = struct.Struct(">BIHH")  # first byte of the PUBLISH, delay in seconds, length of topic name and of properties
_FLAG_USER = 0x40  # of the first byte: the length (u16) and the name of the user follow
_FLAG_CLAIMED = 0x08  # of the first byte, in place of DUP: nothing has checked the name of the user
_FLAG_LISTENER = 0x80  # of the first byte: the length (u8) and the name of the listener follow the user
_USER_LENGTH = struct.Struct(">H")

USUAL_WILL_BYTES = 2048
_WAITING_BYTES = 800  # the timer and the key of a will
_COPIES = 2  # one in memory, and one in the journal or a checkpoint that is being written or read


class Wills:
    """The stored wills, and the timers of delayed ones."""

    def __init__(self, core: Core, dispatcher: Dispatcher) -> None:
        self._core = core
        self._dispatcher = dispatcher
        self._timers: dict[str, TimerHandle] = {}  # by client id
        self._left = LeftWills()

    def note_stop(self, known: Iterable[str], connected: Container[str]) -> list[str]:
        """Note the wills that a stop has left, and return the client ids of those that `start` has yet to schedule.

        Call it before clients can return. `known` are the ids of the sessions, and those in `connected` are online.
        """
        stored = (key[2:].decode() for key, _ in self._core.storage.meta.items(WILL))
        left = [one for one in stored if one not in connected and one not in self._timers and self._own(one)]
        if not self._left.waiting.issuperset(left):
            self._drop_replaced()  # those of an earlier stop
            self._left.add(left, known)
        return left

    def start(self, sessions: Mapping[str, Session], connected: Container[str] = ()) -> None:
        """Schedule the wills of connections that ended when the broker stopped, or another node.

        A client that reconnects within `limits.will_grace` cancels its will. The clients in `connected` are online.
        """
        grace_s = self._core.settings.will_grace_ms / 1000
        for client_id in self.note_stop(sessions, connected):
            self.connection_lost(client_id, sessions.get(client_id), grace_s)

    def has_room(self, client_id: str, will: Will, owner: str | None) -> bool:
        """Return whether a new connection may have a will of this size."""
        excess = _excess(will)
        return excess <= 0 or self._core.memory_budget.has_room(client_id, owner, excess)

    def set_puts(self, client_id: str, will: Will | None, user: Identity | str | None) -> Puts:
        """Return the changes that store the will of a new connection, and delete that of an earlier one.

        3.1.1 [MQTT-3.1.2-8], 5.0 [MQTT-3.1.2-7]
        """
        key = _key(client_id)
        if will is not None:
            identity = user if isinstance(user, Identity) else Identity(user, user)
            self._core.memory_budget.set(client_id, identity.owner, _excess(will))
            if self._left.waiting:
                self._left.connected(client_id, _signature(will, identity))
            # Without need the listener is left out, so that nodes with an older version can read the will.
            listener = identity.listener if self._core.settings.rules_name_listeners else ""
            return [(key, encode_will(will, identity.user, listener, is_claimed=identity.owner is None))]
        return [] if self._core.storage.meta.get(key) is None else [(key, None)]

    def note_listener(self, client_id: str, identity: Identity) -> None:
        """Store the listener with the will of a connected client, if new rules need it or it has a new name."""
        stored = self._core.storage.meta.get(_key(client_id))
        if stored is None or not self._core.settings.rules_name_listeners:
            return
        will, known = decode_will(stored)
        if known.listener != identity.listener:
            self._core.store(self.set_puts(client_id, will, identity))

    def forget(self, client_id: str) -> None:
        """Delete the will after a DISCONNECT. [MQTT-3.1.2-10]"""
        if self._left.waiting:
            self._left.disconnected(client_id)
        self._core.memory_budget.release(client_id)
        self._core.store(self.set_puts(client_id, None, None))

    def connection_lost(self, client_id: str, session: Session | None, grace_s: float = 0.0) -> None:
        """Publish the will of a client if it has one, now or after its delay.

        The delay ends at the latest when the session expires.

        A client may request a will delay without a session expiry interval. The session then ends with the connection,
        but the delay still applies, and a new connection within the delay cancels the will. [MQTT-3.1.2-8] `session`
        is None in this case, and the will has the limits of a session.

        A will without a delay waits for `grace_s` seconds. Another node may have the client or publish its will; then
        nothing happens here.
        """
        core, stored = self._core, self._own(client_id)
        self._left.disconnected(client_id)
        if stored is None:
            return
        will, identity = decode_will(stored)
        core.memory_budget.set(client_id, identity.owner, _excess(will))
        delay_s: float = will.delay_interval or grace_s
        expiry_ms = core.settings.session_expiry_ms if session is None else session.expiry_ms
        if will.delay_interval and expiry_ms is not None:
            delay_s = min(delay_s, expiry_ms / 1000)
        if will.delay_interval and session is None and not self._may_wait(client_id, identity.owner, len(stored)):
            delay_s = min(delay_s, grace_s)
        if delay_s <= 0:
            self._end(client_id)
        else:
            self._timers[client_id] = self._core.scheduler.call_later(delay_s, self.session_ended, client_id)

    def _own(self, client_id: str) -> bytes | None:
        """Return the stored will of a client, if this node has to publish it. Otherwise stop counting it."""
        storage, key = self._core.storage, _key(client_id)
        stored = storage.meta.get(key)
        if stored is not None and storage.keeps(key):
            return stored
        self._core.memory_budget.release(client_id)
        return None

    def _may_wait(self, client_id: str, owner: str | None, size: int) -> bool:
        """Count a will that waits without a session; return False if a limit doesn't allow that."""
        core = self._core
        if len(self._timers) >= core.settings.max_sessions:
            limit = "max_sessions"
            core.counters.limited[limit] += 1
        elif core.memory_budget.take(client_id, owner, _WAITING_BYTES + _COPIES * size):
            return True
        else:
            limit = LIMIT
        why = "will published without its delay: it has no session, and limits.%s is reached"
        logger.warning(why, limit, extra=about(client=client_id))
        return False

    def connected(self, client_id: str, owner: str | None) -> None:
        """Cancel the waiting will of a client id. If it is that of another user, whose device stays away, publish it."""
        stored = self._own(client_id) if client_id in self._timers else None
        if stored is not None and decode_will(stored)[1].owner not in (None, owner):
            self.session_ended(client_id)
        self.resumed(client_id)

    def resumed(self, client_id: str) -> None:
        """Cancel the delayed will of a client that has reconnected, here or at another node. 5.0 [MQTT-3.1.3-9]"""
        if client_id in self._core.memory_budget:
            self._core.memory_budget.release(client_id)
        timer = self._timers.pop(client_id, None)
        if timer is not None:
            timer.cancel()
        if client_id in self._left.waiting:
            self._left.remove(client_id)

    def session_ended(self, client_id: str) -> None:
        """Publish the delayed will of a session that has ended, or whose delay is over."""
        if client_id in self._timers:
            self._end(client_id)

    def _end(self, client_id: str) -> None:
        """Publish a will that is due, unless a stop has left it and its device is back."""
        if client_id in self._left.waiting and self._drop_if_replaced(client_id):
            return
        self.resumed(client_id)
        if (stored := self._own(client_id)) is not None:
            self._publish(client_id, stored)

    def _drop_if_replaced(self, client_id: str) -> bool:
        """Delete a left will if it has a successor, and return whether it had one."""
        stored = self._own(client_id) if self._left.has_successors else None
        successor = None if stored is None else self._left.take_successor(_signature(*decode_will(stored)))
        if successor is None:
            return False
        logger.info("will dropped: its device is back as client %r", successor, extra=about(client=client_id))
        self.resumed(client_id)
        self.forget(client_id)
        return True

    def _drop_replaced(self) -> None:
        """Match the left wills before they are due, because a further stop makes the broker forget their successors."""
        for client_id in list(self._left.waiting):
            self._drop_if_replaced(client_id)

    def close(self) -> None:
        """Cancel the timers. The wills stay stored."""
        self._drop_replaced()
        for timer in self._timers.values():
            timer.cancel()

    def _publish(self, client_id: str, stored: bytes) -> None:
        """Publish a stored will with the options of its CONNECT, and delete it.

        [MQTT-3.1.2-10]; 3.1.1 [MQTT-3.1.2-16], [MQTT-3.1.2-17]; 5.0 [MQTT-3.1.2-14], [MQTT-3.1.2-15]
        """
        core, (will, identity) = self._core, decode_will(stored)
        core.memory_budget.release(client_id)
        first_byte = publish_first_byte(will.qos, retain=will.retain)
        packet = PublishPacket(will.topic_name, first_byte, will.payload, properties=will.properties)
        # The deletion is stored atomically with the message, so that a crash can't cause the will to be published
        # twice.
        puts: Puts = [(_key(client_id), None)]
        subject = about(client=client_id, topic=will.topic_name)
        rights = core.settings.rights_for(identity, client_id)
        if rights is not None and not rights.may(Right.PUBLISH, will.topic_name):
            note_denied(core, Denial.WILL, will.topic_name, client_id, identity.user)
            core.store(puts)
            return
        try:
            self._dispatcher.publish(packet, puts, FLAG_WILL)
        except StorageError as error:
            logger.error("will could not be stored: %s", error, extra=about(client=client_id))
        except ProtocolError as error:  # the limits may have changed since the CONNECT
            logger.warning("will dropped: %s", error, extra=subject)
            core.store(puts)


def _excess(will: Will) -> int:
    """Return what a will takes beyond the usual size; negative for most."""
    return _COPIES * (len(will.topic_name) + len(will.properties) + len(will.payload) - USUAL_WILL_BYTES)


def _signature(will: Will, identity: Identity) -> bytes:
    """Return what is equal for the identical wills of one user, at any listener."""
    return blake2b(encode_will(will, identity.user, is_claimed=identity.owner is None), digest_size=16).digest()


def _key(client_id: str) -> bytes:
    return WILL + client_id.encode()


def encode_will(will: Will, user: str | None, listener: str = "", *, is_claimed: bool = False) -> bytes:
    """Return the stored form of a will, and of what access rules need to know about its client."""
    first_byte = publish_first_byte(will.qos, retain=will.retain) | (0 if user is None else _FLAG_USER)
    if is_claimed and user is not None:
        first_byte |= _FLAG_CLAIMED
    if listener:
        first_byte |= _FLAG_LISTENER
    head = _STORED.pack(first_byte, will.delay_interval, len(will.topic_name), len(will.properties))
    if user is not None:
        head += _USER_LENGTH.pack(len(user.encode())) + user.encode()
    if listener:
        head += bytes([len(listener)]) + listener.encode("ascii")
    return head + will.topic_name + will.properties + will.payload


def decode_will(stored: bytes) -> tuple[Will, Identity]:
    """Return the will and the identity that `encode_will` has encoded."""
    first_byte, delay, topic_length, properties_length = _STORED.unpack_from(stored)
    topic_at, user = _STORED.size, None
    if first_byte & _FLAG_USER:
        user_at = topic_at + _USER_LENGTH.size
        topic_at = user_at + _USER_LENGTH.unpack_from(stored, topic_at)[0]
        user = stored[user_at:topic_at].decode()
    listener = ""
    if first_byte & _FLAG_LISTENER:
        listener_at = topic_at + 1
        topic_at = listener_at + stored[topic_at]
        listener = stored[listener_at:topic_at].decode()
    topic_end = topic_at + topic_length
    payload_at = topic_end + properties_length
    will = Will(
        stored[topic_at:topic_end],
        stored[payload_at:],
        first_byte >> 1 & 3,
        bool(first_byte & 1),
        stored[topic_end:payload_at],
        delay,
    )
    owner = None if first_byte & _FLAG_CLAIMED else user
    return will, Identity(user, owner, listener=listener)
