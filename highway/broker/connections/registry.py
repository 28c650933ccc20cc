"""The connected clients, and the registry of all sessions: takeover, disconnection, limits and expiry.

Answers to a client are sent in the order of its packets, each when the changes that it confirms are durable enough.

A session outlives its connection for as long as the client requested and the settings allow: 3.1.1 [MQTT-4.1.0-1],
[MQTT-4.1.0-2]; 5.0 [MQTT-4.1.0-1], [MQTT-4.1.0-2].
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any

from highway.broker.access.authentication import Authenticator, Identity, Login
from highway.broker.access.authorisation import Rights
from highway.broker.access.bans import Bans
from highway.broker.access.rates import ClientRates
from highway.broker.access.token_bucket import TokenBuckets
from highway.broker.connections.idle_sessions import IdleSessions
from highway.broker.connections.stored_sessions import load_sessions
from highway.broker.core import Core, Puts, serve
from highway.broker.delivery.groups.group import Group
from highway.broker.delivery.groups.registry import Groups, groups_in_flight, return_to_group
from highway.broker.delivery.paused_subscriptions import change_rights
from highway.broker.extensions.bridge_properties import BridgeKind
from highway.broker.logs.feed import Route
from highway.broker.logs.router import Router
from highway.broker.message import Message
from highway.broker.publishing.append_buffer import AppendBuffer
from highway.broker.publishing.dispatcher import Dispatcher
from highway.broker.publishing.wills import Wills
from highway.broker.sessions.history import Events
from highway.broker.sessions.link import Link
from highway.broker.sessions.recipient import ANSWER, SOCKET, Recipient
from highway.broker.sessions.session import Session
from highway.broker.settings import TOPIC_ALIAS_MAXIMUM
from highway.broker.topic_tables import TopicCache
from highway.coroutines import run
from highway.errors import StorageError
from highway.log_lines import about
from highway.mqtt import V5, DisconnectPacket, ReasonCode, ServerProtocol, SubackPacket, SubscribePacket, encode_within
from highway.storage import FAST, Durability

from .client_id_owners import Claim, Ownership, refusal
from .session_attachment import detach

logger = logging.getLogger("highway.broker")

# Ended sessions whose history is remembered, mostly half a kilobyte each.
MAX_HISTORIES = 5000
_NO_BRIDGE = BridgeKind.NONE  # attributes of an enum are slow
_CONNECTED, _DISCONNECTED = b"$SYS/highway/connections/connected", b"$SYS/highway/connections/disconnected"


def _rate_key(client_id: str, identity: Identity) -> str:
    """Each user, and the anonymous clients of each listener, count apart."""
    owner = identity.owner
    return client_id if owner == client_id else f"{client_id}\0{owner}\0{identity.listener}"


def _host(peer: str) -> str:
    """Return the address of a client without its port, so that log lines about its connections are equal."""
    return peer.rpartition(":")[0] or peer


class ReceiveWindow:
    """The Receive Maximum that the broker grants to an MQTT 5 client. 5.0 [MQTT-3.3.4-7]

    A QoS 1 message is in flight until its PUBACK is written, a QoS 2 message until its PUBREL arrives. Each connection
    starts with the full quota (section 4.9).
    """

    __slots__ = ("_exactly_once", "_limit", "_unacknowledged")

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._exactly_once: set[int] = set()  # packet ids of the QoS 2 messages in flight
        self._unacknowledged = 0  # QoS 1 messages whose PUBACK is not written

    def take(self, count: int, exactly_once: Iterable[int]) -> bool:
        """Count `count` QoS 1 messages, and QoS 2 messages with these packet ids; return False above the limit."""
        self._unacknowledged += count
        self._exactly_once.update(exactly_once)
        return self._unacknowledged + len(self._exactly_once) <= self._limit

    def released(self, packet_ids: Iterable[int]) -> None:
        """Remove QoS 2 messages that were released or refused."""
        self._exactly_once.difference_update(packet_ids)

    def written(self, count: int) -> None:
        """Remove `count` QoS 1 messages whose PUBACK was written."""
        self._unacknowledged -= count


class Client:
    """A connected client, with its session, and the answers that wait to be sent.

    `incoming_packets` handles its packets, and its `Recipient` gets the messages.
    """

    __slots__ = (
        "__weakref__",
        "_after_rates",
        "_go_on",
        "_ignores_rates",
        "_is_lost",
        "_known_topics",
        "ack_offsets",
        "answers_wait_for",
        "bridge",
        "buffer",
        "client_id",
        "connack_sent",
        "core",
        "has_more",
        "has_published",
        "has_will",
        "identity",
        "is_waiting",
        "leaves_will",
        "link",
        "login",
        "protocol",
        "recipient",
        "registry",
        "router",
        "session",
        "unsent_answers",
        "version",
        "wants_reasons",
        "window",
        "withdrawals",
    )

    def __init__(self, registry: Registry, link: Link, identity: Identity) -> None:
        self.registry = registry
        self.core = registry.core
        self.router = registry.router
        self.buffer: AppendBuffer = registry.dispatcher.buffer
        self.link = link
        self.identity = identity
        settings = self.core.settings
        self.protocol = ServerProtocol(
            max_packet_bytes=settings.max_packet_bytes,
            max_connect_bytes=settings.max_connect_packet_bytes,
            topic_alias_maximum=TOPIC_ALIAS_MAXIMUM,
        )
        self.has_more = False  # received packets wait for the next turn of the event loop
        self.is_waiting = False  # no packet is handled; the protocol object keeps them in the meantime
        self._go_on: Callable[..., None] | None = None  # what the client does after its wait
        self._after_rates: Callable[[], None] | None = None  # `_go_on`, while it waits for a rate
        self._ignores_rates = False
        self._is_lost = False  # the connection is lost, and the packets that arrived before are handled after the wait
        self.session: Session | None = None  # from its accepted CONNECT until the end of the connection
        self.recipient: Recipient | None = None  # likewise
        self.version = 0  # of the protocol; 0 before CONNECT
        self.client_id = ""
        self.connack_sent = False  # with success; before that, the broker must not send DISCONNECT
        self.login: Login | None = None  # without its password once it is accepted, unless a plugin needs it
        self.has_will = False  # its CONNECT had one, and no DISCONNECT has deleted it
        self.leaves_will = False  # another node publishes the will, or this one later
        self.ack_offsets = False  # whether PUBACK and PUBREC contain the offset of the message
        self.bridge = _NO_BRIDGE
        self.wants_reasons = True  # whether acknowledgements may have a reason string
        # For each SUBSCRIBE that is not answered yet: a function that cancels one of its filters after an UNSUBSCRIBE,
        # and returns False if the SUBSCRIBE does not wait for it.
        self.withdrawals: list[Callable[[bytes], bool]] = []
        self._known_topics: dict[bytes, Route] | None = None  # that of `protocol`, from its first topic on
        self.has_published = False  # since its reading was last paused because storage was behind
        self.window: ReceiveWindow | None = None  # for MQTT 5 only
        self.unsent_answers = 0  # answers that wait for the disk
        self.answers_wait_for = FAST  # the durability that the last of them waits for

    # Waiting.

    @property
    def is_logging_in(self) -> bool:
        return self.is_waiting and self.session is None

    def wait(self, go_on: Callable[..., None]) -> Callable[..., None]:
        """Handle no further packets until the returned function is called, which passes its arguments to `go_on`."""
        self._go_on, self.is_waiting = go_on, True
        self.link.pause_reading()
        return partial(self._resume, go_on)

    def run(self, steps: Coroutine[Any, Any, None], result: object = None) -> None:
        """Run a generator that yields functions which take a callback, and handle no further packets until it ends.

        `result` is what the last callback got.
        """
        try:
            call = steps.send(result)
        except StopIteration:
            return
        assert call is not None
        call(self.wait(partial(self.run, steps)))

    @property
    def rate_key(self) -> str:
        """Whose rates the client uses up. Others that know its client id can't leave it a debt."""
        return _rate_key(self.client_id, self.identity)

    def waits_for_rates(self, go_on: Callable[[], None], *, is_message: bool = True) -> bool:
        """Return False if the rates allow another packet now. Otherwise wait, and then call `go_on` to ask again."""
        if self._ignores_rates:
            return False
        wait_s, limit = self.registry.rates.delay(self.rate_key, is_message=is_message)
        if wait_s:
            self._after_rates = go_on
            self.core.counters.limited[limit] += 1
            subject = about(client=self.client_id, peer=self.link.peer)
            logger.info("reading is paused: limits.%s is reached", limit, extra=subject)
            self.core.scheduler.call_later(wait_s, serve, self, self.wait(go_on))
        return bool(wait_s)

    def hurry(self) -> bool:
        """Handle packets that wait for a rate, for one turn; return whether some are left. They leave a debt.

        Call this before the broker closes a connection that has done nothing wrong, or they would be lost.
        """
        if self._after_rates is not None:
            self._ignores_rates = True
            try:
                self._resume(self._after_rates)
            finally:
                self._ignores_rates = False
        is_metered = self.core.settings.is_metered
        return self.session is not None and (self._after_rates is not None or (self.has_more and is_metered))

    def waits_for_storage(self, go_on: Callable[[], None]) -> bool:
        """Return False unless storage is behind. Otherwise wait, and then call `go_on` to ask again."""
        storage = self.core.storage
        if not storage.is_behind:
            return False
        storage.when_caught_up(partial(serve, self, self.wait(go_on)))
        return True

    def _resume(self, go_on: Callable[..., None], *args: object) -> None:
        """Call `go_on` after a wait, and then handle the packets that arrived in the meantime.

        Does nothing if the connection has ended, because then the client does not wait for `go_on` any more.
        """
        if self._go_on is not go_on:
            return
        self._go_on, self._after_rates, self.is_waiting = None, None, False
        go_on(*args)
        if not self.is_waiting and self.session is not None:
            self.link.resume_reading()
            self.link.go_on()
        if self._is_lost and not self.has_more:  # otherwise its link tells it again, after the last packet
            self.connection_lost()

    # Closing.

    def end(self, reason_code: int) -> None:
        """Close the connection; MQTT 5 clients get a DISCONNECT with the reason code first.

        5.0 [MQTT-3.14.0-1], [MQTT-3.14.2-2], [MQTT-3.14.4-2], [MQTT-4.13.2-1]
        """
        is_told = self.version == V5 and self.connack_sent
        self.link.close(DisconnectPacket(reason_code).encode(V5) if is_told else b"")
        self.protocol.receive_eof()
        self._ended()

    def end_because(self, why: object, reason_code: int, topic: bytes | None = None) -> None:
        """Close the connection like `end`, and log the reason."""
        logger.warning("closed: %s", why, extra=about(client=self.client_id, topic=topic))
        self.note_refusal(f"closed: {why}", topic)
        self.end(reason_code)

    def note_refusal(self, reason: str, topic: bytes | None = None) -> None:
        """Note for the list of devices why the client was refused something."""
        where = "" if topic is None else f": topic {topic.decode(errors='replace')!r}"
        self.core.note_refusal(self.client_id, self.link.peer, reason + where)

    def connection_lost(self) -> None:
        """Cancel the login, or suspend or end the session, after the network connection has closed. Idempotent.

        A client may close the connection without waiting for CONNACK. The packets that it sent before are handled
        first.
        """
        self._is_lost = self.is_waiting and not self.is_logging_in
        if not self._is_lost:
            self._ended()

    def _ended(self) -> None:
        if self.is_logging_in and self.login is not None:
            self.login.is_abandoned, self.login.password = True, None
        self._go_on, self._after_rates, self.is_waiting = None, None, False
        recipient, self.recipient, self.session = self.recipient, None, None
        if recipient is not None:
            self.registry.disconnected(self, recipient)

    def protocol_violated(self) -> None:
        """Handle a protocol error: the session is treated as after a lost connection."""
        self.core.counters.malformed_packets += 1
        self.connection_lost()

    def failed(self, error: Exception) -> None:
        """Log an error that occurred while serving the client, and disconnect it in a later turn of the event loop."""
        if self.recipient is not None:
            self.recipient.failed(error)
        else:
            logger.error("internal error after the disconnection", extra=about(client=self.client_id), exc_info=error)

    def write_buffer_filled(self) -> None:
        """Pause deliveries, because the write buffer of the connection is above its high water mark."""
        if self.recipient is not None and SOCKET not in self.recipient.paused:
            self.recipient.pause(SOCKET)

    def write_buffer_drained(self) -> None:
        """Continue deliveries after the write buffer of the connection has fallen below its low water mark."""
        if self.recipient is not None and SOCKET in self.recipient.paused:
            self.recipient.resume(SOCKET)

    # Answers.

    def answer(self, data: bytes, durability: Durability = Durability.FAST, count: int = 1) -> None:
        """Send `count` packets after all earlier answers, when everything stored so far has reached `durability`."""
        self.core.counters.control_sent += count
        self.buffer.answer(self, data, durability=durability)

    def send_answer(self, data: bytes, pubacks: int) -> None:
        """Send an answer that acknowledges `pubacks` QoS 1 messages."""
        self.link.write(data)
        if pubacks and self.window is not None:
            self.window.written(pubacks)

    def send_suback(self, packet: SubscribePacket, suback: SubackPacket) -> None:
        """Answer a SUBSCRIBE, and end its pause."""
        recipient, observer = self.recipient, self.identity.observer
        assert recipient is not None
        self.core.counters.control_sent += 1
        self.link.write(encode_within(suback, self.version, recipient.max_packet_bytes))
        recipient.resume(ANSWER)
        if observer is not None:
            for request, code in zip(packet.subscriptions, suback.reason_codes, strict=True):
                if code < ReasonCode.UNSPECIFIED_ERROR:
                    observer.subscribed(request.topic_filter, code)

    def end_unstored(self, error: StorageError) -> None:
        """Close the connection, because a message could not be stored and so must not be acknowledged."""
        if self.session is not None:
            self.registry.dispatcher.log_refused("publish refused, connection closed", self.client_id, error)
            self.note_refusal(f"publish refused: {error}")
            self.end(ReasonCode.QUOTA_EXCEEDED)

    # Topics that need no checks for each message.

    def forget_topics(self) -> None:
        """Check the next message on each topic again, because rights or subscriptions have changed."""
        self._known_topics = None
        if self.protocol.publishes is not None:
            self.protocol.publishes.known_topics = {}

    def know_topic(self, route: Route) -> None:
        """Remember that the client may publish on a topic, so that its next messages there are plain if they can be."""
        recipient, publishes = self.recipient, self.protocol.publishes
        if recipient is None or publishes is None or self.ack_offsets or self.bridge or route.feed is None:
            return
        rights, session = recipient.rights, recipient.session
        if rights is not None and rights.has_authoriser:
            return
        if session.uses_no_local and session.has_no_local(route.topic_name):
            return
        if self._known_topics is None:
            self._known_topics = self.router.known_topics(self if session.uses_no_local else rights)
            if session.uses_no_local:
                self._known_topics.clear()
            publishes.known_topics = self._known_topics
        self.router.know_topic(self._known_topics, route)

    def pause_publishing(self) -> None:
        """Stop reading from the client until storage has caught up, if it has published since the last call."""
        if self.has_published:
            self.has_published = False
            self.link.pause_reading()
            self.core.storage.when_caught_up(partial(serve, self, self._go_on_publishing))

    def _go_on_publishing(self) -> None:
        if self.session is not None:
            self.link.resume_reading()

    def rights_changed(self) -> None:
        if self.recipient is not None:
            change_rights(self.recipient, self.registry.rights_for(self))
            self.recipient.session.listener = self.identity.listener  # it may have a new name
            self.registry.wills.note_listener(self.client_id, self.identity)
            self.forget_topics()


class Registry(dict[str, Session]):
    """The sessions of a broker, by client id, and its connected clients."""

    def __init__(
        self,
        core: Core,
        router: Router,
        dispatcher: Dispatcher,
        wills: Wills,
        authenticator: Authenticator,
        group_type: type[Group] = Group,
    ) -> None:
        """Load the stored sessions."""
        super().__init__()
        self.core = core
        self.router = router
        self.dispatcher = dispatcher
        self.wills = wills
        self.authenticator = authenticator
        self.bans = Bans(core.storage)
        self.ownership = Ownership(self.bans, lambda: self.authenticator)
        self.rates = ClientRates(core)
        self.groups = Groups(core, router, group_type)
        self.update(load_sessions(self.groups))
        self.clients: dict[str, Client] = {}
        self._idle = IdleSessions()
        # What happened to sessions that have ended, by client id. The client's next session continues it.
        self.histories: TopicCache[Events] = TopicCache(MAX_HISTORIES)
        self._is_closing = False
        self._reconnects = TokenBuckets()  # by client id and user
        dispatcher.buffer.on_append_failed.append(self._forget_received)
        for session in sorted(self.values(), key=lambda session: session.since_ms):
            self._idle.add(session)
            session.count_loaded()
        self._count()

    # Connections.

    def _announce(self, event: str, topic_name: bytes, client: Client) -> None:
        """Tell the subscribers of a `$SYS` topic about a client, after the change of its session is complete.

        It is logged only at the level `debug`, because a fleet may reconnect at once.
        """
        if logger.isEnabledFor(logging.DEBUG):
            subject = about(client=client.client_id, peer=client.link.peer, user=client.identity.user)
            logger.debug(event, extra=subject)
        if self._is_closing or not self.router.has_filters(topic_name):
            return
        now_ms = self.core.clock.now_ms()
        value = {"client": client.client_id, "user": client.identity.user, "peer": client.link.peer, "time_ms": now_ms}
        message = Message(topic_name, json.dumps(value).encode(), 0, False, b"")
        self.core.scheduler.call_soon(self.dispatcher.send_without_log, message)

    def reconnect_delay_s(self, client_id: str, identity: Identity) -> float:
        """Return the seconds that a CONNECT must wait because the client id exceeds the reconnect rate, normally 0.

        Two devices with the same client id would otherwise take over the session from each other without end.
        """
        if not client_id:
            return 0.0
        core, settings = self.core, self.core.settings
        rate, now = settings.reconnect_rate, core.clock.monotonic()
        wait_s = self._reconnects.take(_rate_key(client_id, identity), rate, 1, now, settings.connect_timeout_ms / 1000)
        if wait_s:
            core.counters.limited["reconnect_rate"] += 1
        return wait_s

    def rights_for(self, client: Client) -> Rights | None:
        rights = self.core.settings.rights_for(client.identity, client.client_id)
        if rights is not None:
            rights.caches = self.core.caches
        return rights

    def refresh_rights(self) -> None:
        for client in self.clients.values():
            serve(client, client.rights_changed)
        self.router.clear()

    def disconnect_unknown_users(self) -> None:
        """Disconnect the clients that could not log in again in the same way; their sessions stay."""
        for client in list(self.clients.values()):
            if not self.authenticator.still_accepts(client.identity):
                why = "closed: the login of user %r is not valid any more"
                logger.info(why, client.identity.user, extra=about(client=client.client_id, peer=client.link.peer))
                serve(client, client.end, ReasonCode.NOT_AUTHORIZED)

    def disconnect_banned(self) -> int:
        """Disconnect the clients that a ban applies to, and return their number; their sessions stay."""
        count = 0
        for client in list(self.clients.values()):
            why = self.bans.find(client.identity.user, client.client_id, client.link.peer)
            if why and not client.identity.is_internal:
                count += 1
                serve(client, client.end_because, why, ReasonCode.NOT_AUTHORIZED)  # only a CONNACK can say "banned"
        return count

    def check_claim(self, claim: Claim) -> str:
        """Return why the session of a client id must end for a client; "" if it may continue it, or there is none.

        Raises ProtocolError if the client doesn't get the id.
        """
        session, connected = self.find(claim.client_id), self.clients.get(claim.client_id)
        if connected is not None and connected.identity.is_internal:
            raise refusal("this client id belongs to a part of the broker")
        return "" if session is None else self.ownership.why_it_gives_way(session, claim)

    def give_way(self, client_id: str, why: str) -> None:
        """End the connection and the session of a client id, so that its next client gets nothing of them."""
        if (connected := self.clients.get(client_id)) is not None:
            connected.end(ReasonCode.SESSION_TAKEN_OVER)
        self.wills.session_ended(client_id)
        if (session := self.get(client_id)) is not None:
            self.core.store(self.end_session(session, why))

    def take_over(self, client: Client, *, clean_start: bool) -> None:
        """Close an older connection with the same client id, and publish its will.

        The new client gets its answer afterwards: 3.1.1 [MQTT-3.1.4-2], 5.0 [MQTT-3.1.4-3].
        """
        before, session, peer = self.clients[client.client_id], self[client.client_id], client.link.peer
        what = "session taken over by a new connection from %s; the one before was from %s"
        session.note(logging.INFO, what, _host(peer), _host(before.link.peer), peer=peer)
        before.end(ReasonCode.SESSION_TAKEN_OVER)
        if clean_start or not session.persistent:
            self.wills.session_ended(client.client_id)

    def session_for(self, client: Client, *, clean_start: bool) -> tuple[Session, bool, Puts]:
        """Return (session, whether it existed, changes to store).

        3.1.1 [MQTT-3.1.4-3], [MQTT-3.2.2-1], [MQTT-3.2.2-2], [MQTT-3.2.2-3]; 5.0 [MQTT-3.1.4-4], [MQTT-3.2.2-2],
        [MQTT-3.2.2-3].
        """
        client_id = client.client_id
        session, puts = self.get(client_id), []
        self.wills.connected(client_id, client.identity.owner)
        if session is not None and not clean_start:
            self._idle.remove(session)
            return session, True, []  # 3.1.1 [MQTT-3.1.2-4], 5.0 [MQTT-3.1.2-5]
        if session is not None:
            # Delete the old session completely: 3.1.1 [MQTT-3.1.2-6], 5.0 [MQTT-3.1.2-4].
            puts = self.end_session(session, f"a clean start from {_host(client.link.peer)}")
        # 3.1.1 [MQTT-3.1.2-4], 5.0 [MQTT-3.1.2-6]
        session = self[client_id] = Session(self.core, self.router, client_id)
        session.begin(self.histories.pop(client_id.encode(), None), self.core.time.now_ms())
        return session, False, puts

    def connected(self, client: Client) -> None:
        self.clients[client.client_id] = client
        self._announce("client connected", _CONNECTED, client)
        self._count()
        self.core.counters.connects["accepted"] += 1
        if client.identity.observer is not None:
            client.identity.observer.connected()

    def disconnected(self, client: Client, recipient: Recipient) -> None:
        """Suspend or end the session of a client, and publish its will or schedule it."""
        core, session, observer = self.core, recipient.session, client.identity.observer
        self._announce("client disconnected", _DISCONNECTED, client)
        if observer is not None:
            observer.disconnected()
        del self.clients[client.client_id]
        if client in core.memory_budget:
            core.memory_budget.release(client)
        core.store(detach(recipient, core.time.now_ms()))
        if session.persistent:  # 3.1.1 [MQTT-3.1.2-4], 5.0 [MQTT-3.1.2-23]
            self._idle.add(session)
        else:
            core.store(self.end_session(session, "it lasted only as long as its connection"))
        if client.has_will and not self._is_closing and not client.leaves_will:  # 3.1.1 [MQTT-3.1.2-12]
            self.wills.connection_lost(client.client_id, session if session.persistent else None)
        self._count()

    def close(self) -> None:
        """Disconnect all clients, and keep their sessions and wills for the next start."""
        self._is_closing = True
        for client in list(self.clients.values()):
            client.end(ReasonCode.SERVER_SHUTTING_DOWN)
        self.core.store([put for group in self.groups.values() for put in group.checkpoint()])
        self.wills.close()

    # Sessions.

    def find(self, client_id: str) -> Session | None:
        """Return the session of a client; if it has expired, end it."""
        session = self.get(client_id)
        if session is None or not session.has_expired:
            return session
        self._end_if_expired(session)
        return self.get(client_id)

    def add_offline(self, session: Session) -> None:
        """Add a session that was loaded after the start."""
        self[session.client_id] = session
        self._idle.add(session)
        session.count_loaded()
        self._count()

    def make_room(self, claim: Claim) -> bool:
        """End an offline session for that of a new client, because `max_sessions` is reached; False if none may end."""
        core = self.core
        limit = core.settings.max_idle_sessions_per_user
        session = self._idle.giving_way_to(claim.owner, limit)
        if session is None or not self.ownership.may_displace(session, claim):
            return False
        core.counters.limited["max_idle_sessions_per_user"] += 1
        logger.warning(
            "limits.max_sessions is reached: the oldest offline sessions of user %r end, because it has more than %d "
            "(limits.max_idle_sessions_per_user); raise limits.max_sessions to keep them",
            session.owner,
            limit,
        )
        why = f"limits.max_sessions is reached, and user {session.owner!r} exceeds limits.max_idle_sessions_per_user"
        core.store(self.end_session(session, why))
        return True

    def end_session(self, session: Session, why: str) -> Puts:
        """Delete a session, and publish its will if one is delayed; return the changes to store.

        `why` is logged; at the level `debug` if the session had to end with its connection.
        """
        session.note(logging.INFO if session.persistent else logging.DEBUG, "session ended: %s", why)
        self.histories.remember(session.client_id.encode(), session.history.events)
        self.pop(session.client_id, None)
        self._idle.remove(session)
        self.wills.session_ended(session.client_id)
        puts = session.drop_puts()
        groups = groups_in_flight(session) if puts else []
        for entry in session.inflight.clear():  # other members of the groups get these messages
            return_to_group(entry)
        for name in list(session.subscriptions.groups):
            puts += self.groups.leave(session, name)
        for group in groups:
            puts += group.puts()  # messages that were stored as in flight belong to the groups again
        session.subscriptions.clear()
        if self.core.memory_budget:
            for holder in (session, session.subscriptions, session.inflight):
                self.core.memory_budget.release(holder)
        self._count()
        return puts

    def _forget_received(self, puts: Puts) -> None:
        """Forget the QoS 2 messages whose packet ids are in `puts`, because these changes were not stored."""
        for key, _ in puts:
            session = self.get(key[2:-3].decode()) if key.startswith(b"q/") else None
            if session is not None:
                session.forget_received(int.from_bytes(key[-2:], "big"))

    def expire(self) -> None:
        """End the sessions that have expired, in several turns of the event loop if there are many."""
        run(self.core.for_each(list(self.values()), self._end_if_expired))

    def _end_if_expired(self, session: Session) -> None:
        if session.has_expired and self.get(session.client_id) is session and not self._is_closing:
            self.core.counters.clients_expired += 1
            self.core.store(self.end_session(session, "it had expired"))

    def _count(self) -> None:
        counters, online = self.core.counters, len(self.clients)
        counters.clients_connected = online
        counters.clients_disconnected = len(self) - online
        if online > counters.clients_maximum:  # noqa: PLR1730  `max` takes five times as long
            counters.clients_maximum = online
