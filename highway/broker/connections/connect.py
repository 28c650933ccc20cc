"""Answer CONNECT: authenticate the client, check the limits, find or create its session, and store what changed.

No state of a session is read before the client is authenticated. Nothing is sent before the CONNACK: [MQTT-3.2.0-1]. It
is sent once, because CONNECT may come only once: 5.0 [MQTT-3.2.0-2].
"""

import logging
import uuid
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from typing import Any

from highway.broker.access.authentication import Answer, Login
from highway.broker.access.authorisation import Right, Rights, Undecided, is_brokers_own
from highway.broker.delivery.groups.registry import groups_in_flight
from highway.broker.extensions.ages import CLOCK, clock_ms
from highway.broker.extensions.bridge_properties import VERSION, BridgeKind, bridge_kind
from highway.broker.memory_budget import why_refused
from highway.broker.message import check_properties
from highway.broker.publishing.denials import Denial, note_denied
from highway.broker.sessions.recipient import ANSWER, Recipient
from highway.broker.settings import TOPIC_ALIAS_MAXIMUM
from highway.coroutines import answer_to, wait_for
from highway.errors import NodeExpelledError, ProtocolError, StorageError
from highway.log_lines import about
from highway.mqtt import V5, ConnackPacket, ConnectPacket, Properties, ReasonCode, Will, encode_within
from highway.mqtt.wire import MAX_REMAINING_LENGTH
from highway.storage import BALANCED, FAST

from .bridge_bookmarks import is_foreign, note_visit
from .client_id_owners import Claim
from .registry import Client, ReceiveWindow
from .session_attachment import attach

logger = logging.getLogger("highway.broker")

MAX_RECEIVE_MAXIMUM = 65_535  # the largest value of the property
# The key of each stored subscription and position contains the client id. With a client id of 65,535 bytes, a SUBSCRIBE
# of 100 KB would take half a gigabyte.
MAX_CLIENT_ID_BYTES = 512
ASSIGNED_PREFIX = "auto-"  # of the client ids that the broker makes up


def on_connect(client: Client, _: None, packet: ConnectPacket) -> None:
    """Attach a client to its session, which the client id identifies, and answer the CONNECT. [MQTT-3.1.3-2]"""
    # [MQTT-3.1.3-6] If the client id is empty, the server assigns one; 5.0 [MQTT-3.1.3-7]: and returns it in CONNACK.
    client.client_id = packet.client_id or f"{ASSIGNED_PREFIX}{uuid.uuid4()}"
    client.version = packet.protocol_version
    if packet.will is not None and packet.will.topic_name.startswith(b"$CONTROL/"):
        # mosquitto receives control commands on this topic. Like mosquitto, close the connection without an answer.
        logger.warning("refused: wills on $CONTROL topics are not allowed", extra=_about(client, packet))
        client.note_refusal("connection refused: wills on $CONTROL topics are not allowed")
        client.link.close()
        return
    client.run(_connect(client, packet))


def _about(client: Client, packet: ConnectPacket) -> dict[str, Any]:
    return about(client=_lasting_id(client, packet) or None, peer=client.link.peer)


def _lasting_id(client: Client, packet: ConnectPacket) -> str:
    """Return the id of a client, or "" if the broker has made one up for this connection."""
    return client.client_id if packet.client_id or client.client_id == client.identity.user else ""


async def _connect(client: Client, packet: ConnectPacket) -> None:
    """Answer a CONNECT when the client is authenticated and its session is stored."""
    try:
        rights = None if client.identity.is_internal else await _admit(client, packet)
    except ProtocolError as refusal:
        # A refusal ends the connection: 3.1.1 [MQTT-3.2.2-5]; 5.0 [MQTT-3.1.3-8], [MQTT-3.1.4-2], [MQTT-3.2.2-7],
        # [MQTT-4.12.0-4].
        logger.warning("refused: %s", refusal.detail, extra=_about(client, packet))
        client.core.note_refusal(_lasting_id(client, packet), client.link.peer, f"connection refused: {refusal.detail}")
        client.core.counters.connects[ReasonCode(refusal.reason_code).name.lower()] += 1
        client.link.write(ConnackPacket(reason_code=refusal.reason_code).encode(client.version))
        client.link.close()
        return
    recipient, connack, is_changed = _attach(client, packet, rights)
    if is_changed:
        login = client.login  # the broker's own clients have none
        if login is not None:
            login.is_queued = True  # a time-out would publish the will of every client that connects to a frozen disk
        error: StorageError | None = await answer_to(partial(client.core.after, BALANCED, client))
        if login is not None:
            login.is_queued = False
        if isinstance(error, NodeExpelledError):  # the session has gone on elsewhere, so this one would repeat messages
            client.end(ReasonCode.SERVER_UNAVAILABLE)
            return
        if error is not None:
            # Clients may connect while the disk is full or fails. Those that only read lose nothing.
            logger.warning("session could not be stored: %s", error, extra=_about(client, packet))
    if not connack:
        client.end(ReasonCode.PACKET_TOO_LARGE)  # the client can't even receive the CONNACK
        return
    client.link.established(_keep_alive_s(client, packet) if client.version == V5 else packet.keep_alive)
    client.link.write(connack)  # 3.1.1 [MQTT-3.1.4-4], 5.0 [MQTT-3.1.4-5]
    client.core.counters.control_sent += 1
    client.connack_sent = True
    recipient.resume(ANSWER)


async def _admit(client: Client, packet: ConnectPacket) -> Rights | None:
    """Authenticate a client, and return its rights. Raises ProtocolError if it is refused."""
    registry, core = client.registry, client.core
    if packet.properties and packet.properties.authentication_method is not None:  # 5.0 [MQTT-4.12.0-1]
        raise ProtocolError("enhanced authentication is not supported", ReasonCode.BAD_AUTHENTICATION_METHOD)
    if len(packet.client_id.encode()) > MAX_CLIENT_ID_BYTES:  # MQTT requires 23 bytes: [MQTT-3.1.3-5]
        raise _too_long("client id")
    _check_bans(client)  # a banned address gets no password check
    await _authenticate(client, packet)
    if wait_s := registry.reconnect_delay_s(_lasting_id(client, packet), client.identity):
        logger.info("connect delayed: limits.reconnect_rate is reached", extra=_about(client, packet))
        await core.sleep(wait_s)
    if core.peers.may_take_sessions:
        _check_bans(client)  # a banned user must not close a connection at another node
        await _take_from_peers(client)
    if client.client_id in registry.clients:
        await _let_older_finish(client)
        await _take_from_peers(client)  # it may have moved during that wait
    settings, rights = core.settings, registry.rights_for(client)
    while True:
        _check_bans(client)
        why_it_gives_way = _check_owner(client)
        if settings is not core.settings:
            settings, rights = core.settings, registry.rights_for(client)
        try:
            packet.will = packet.will and _allowed_will(client, packet.will, rights)
        except Undecided as undecided:
            await wait_for(undecided.ask)  # then check everything again, because sessions and rules may have changed
            await _take_from_peers(client)
        else:
            _find_room(client, packet)
            if why_it_gives_way:
                registry.give_way(client.client_id, why_it_gives_way)
            return rights


async def _let_older_finish(client: Client) -> None:
    """Have the packets handled that wait for a rate on the client's last connection, once its earlier debt is paid."""
    registry = client.registry
    older = registry.clients[client.client_id]
    if older.rate_key != client.rate_key:
        return
    while older.is_waiting and (wait_s := registry.rates.delay(client.rate_key, is_message=False)[0]):
        await client.core.sleep(wait_s)
    while older.hurry():
        await client.core.sleep(0)


def _too_long(what: str) -> ProtocolError:
    why = f"the {what} is longer than {MAX_CLIENT_ID_BYTES} bytes"
    return ProtocolError(why, ReasonCode.CLIENT_IDENTIFIER_NOT_VALID)


async def _take_from_peers(client: Client) -> None:
    assert client.login is not None  # it is authenticated
    await client.core.peers.take_client(client.login, _claim_of(client))


class _Verdict:
    """The answer of an authenticator. Most come at once, and then the connection needn't be paused."""

    answer: "Answer | None" = None
    _waiting: Callable[[], None] | None = None

    def set(self, answer: Answer) -> None:
        self.answer = answer
        waiting, self._waiting = self._waiting, None  # it refers to the coroutine, which refers to this object
        if waiting is not None:
            waiting()

    def wait(self, callback: Callable[[], None]) -> None:
        self._waiting = callback


async def _authenticate(client: Client, packet: ConnectPacket) -> None:
    """Give a client its identity. Raises ProtocolError if it is refused."""
    registry, link = client.registry, client.link
    username, password = packet.username, packet.password
    if username == "":  # many clients send the empty fields of a form
        username, password = None, password or None
    while True:
        authenticator = registry.authenticator
        login = client.login = Login(
            client.client_id,
            username,
            password,
            link.peer,
            link.ssl_object,
            packet.clean_start,
            packet.keep_alive,
            listener=client.identity.listener,
        )
        verdict = _Verdict()
        authenticator.authenticate(login, verdict.set)
        if verdict.answer is None:
            await wait_for(verdict.wait)
        answer = verdict.answer
        assert answer is not None
        if authenticator is registry.authenticator:  # after a reload, the new passwords decide
            break
    if isinstance(answer, ProtocolError):
        raise ProtocolError(answer.detail, answer.reason_code)  # `answer` would form a cycle with its traceback
    listener = client.identity.listener
    client.identity = answer if answer.listener == listener else replace(answer, listener=listener)
    if login.is_id_reserved:
        if len(login.client_id.encode()) > MAX_CLIENT_ID_BYTES:
            raise _too_long("user name, which use_username_as_clientid makes the client id,")
        client.client_id = login.client_id
    if answer.observer is None:
        login.password = None


def _check_bans(client: Client) -> None:
    if why := client.registry.bans.find(client.identity.user, client.client_id, client.link.peer):
        raise ProtocolError(why, ReasonCode.BANNED)


def _claim_of(client: Client) -> Claim:
    identity, login = client.identity, client.login
    assert login is not None  # it is authenticated
    return Claim(client.client_id, identity.user, identity.owner, identity.listener, login.is_id_reserved)


def _check_owner(client: Client) -> str:
    """Return why the session of the client id must end for this client, or "".

    Raises ProtocolError if the client's login is not valid any more, or if it doesn't get the id.
    """
    registry, identity, login = client.registry, client.identity, client.login
    assert login is not None  # it is authenticated
    if not registry.authenticator.still_accepts(identity):  # the settings may have changed
        raise ProtocolError(f"the login of user {identity.user!r} is not valid any more", ReasonCode.NOT_AUTHORIZED)
    if login.ssl_object is not None and (fault := client.link.certificate_fault()):
        raise ProtocolError(fault, ReasonCode.NOT_AUTHORIZED)
    session = registry.find(client.client_id)
    if session is None:
        return ""
    # Most sessions are asked for by the client that had them.
    is_same_user = session.owner == identity.owner
    if is_same_user and (identity.owner or (session.listener == identity.listener and session.user == identity.user)):
        return ""
    return registry.check_claim(_claim_of(client))


def _find_room(client: Client, packet: ConnectPacket) -> None:
    """Raise ProtocolError if there are too many sessions. This is the last check, because it may end another session."""
    registry, core = client.registry, client.core
    session = registry.get(client.client_id)
    if session is not None and session.persistent:  # one that ends with its connection was not counted when it began
        return
    others = len(registry) - (session is not None)
    needs_room = packet.session_expiry_interval and others >= core.settings.max_sessions
    if needs_room and not registry.make_room(_claim_of(client)):
        core.counters.limited["max_sessions"] += 1
        raise ProtocolError("limits.max_sessions is reached", ReasonCode.QUOTA_EXCEEDED)


def _allowed_will(client: Client, will: Will, rights: Rights | None) -> Will | None:
    """Return the will to store. Raises ProtocolError if the client is refused because of it."""
    allowed = rights is None or rights.may(Right.PUBLISH, will.topic_name)
    if not allowed or is_brokers_own(will.topic_name):
        if client.core.settings.acl_drops_wills:
            denial = Denial.UNMATCHED if allowed else Denial.WILL
            note_denied(client.core, denial, will.topic_name, client.client_id, client.identity.user)
            return None
        why = f"no right to publish the will on {will.topic_name.decode()!r}"
        raise ProtocolError(why, ReasonCode.NOT_AUTHORIZED)
    check_properties(will.properties)
    if limit := client.router.exceeded_by(will.topic_name):
        raise ProtocolError(f"the topic of the will exceeds limits.{limit}", ReasonCode.TOPIC_NAME_INVALID)
    if not client.registry.wills.has_room(client.client_id, will, client.identity.owner):
        raise ProtocolError(why_refused("a will of this size"), ReasonCode.QUOTA_EXCEEDED)
    return will


def _attach(client: Client, packet: ConnectPacket, rights: Rights | None) -> tuple[Recipient, bytes, bool]:
    """Create or take over the session of a client.

    Returns its recipient, the CONNACK or b"" if that is too large for the client, and whether it must wait for the disk.
    """
    registry, core, client_id = client.registry, client.core, client.client_id
    clean_start = packet.clean_start
    if packet.is_bridge or packet.properties:
        client.bridge = bridge_kind(packet, is_internal=client.identity.is_internal)
        clean_start = clean_start or is_foreign(registry.get(client_id), packet.properties)
    if client_id in registry.clients:
        registry.take_over(client, clean_start=clean_start)
    session, present, puts = registry.session_for(client, clean_start=clean_start)
    if session.visit or client.bridge is BridgeKind.BOOKMARKING:
        note_visit(session, packet.properties)
    will = packet.will
    if will is not None and packet.properties.session_expiry_interval == 0:
        # The session ends with its connection, and the will delay can't be longer.
        will = replace(will, delay_interval=0)
    client.has_will = will is not None
    puts += registry.wills.set_puts(client_id, will, client.identity)
    client.client_id = session.client_id  # equal, but the session has it anyway
    identity = client.identity
    session.owner, session.user = identity.owner, identity.user
    session.listener, session.by_password = identity.listener, identity.by_password
    expiry_s = session.set_expiry(packet.session_expiry_interval, core.settings.session_expiry_ms)
    client.session = session
    recipient = client.recipient = Recipient(session, client.link, client.end, packet, rights, client.bridge)
    attach(recipient, core.time.now_ms())
    if session.persistent:
        puts.append(session.put())
    elif dropped := session.drop_puts():  # the session must end with this connection, even if the broker crashes
        puts += dropped
        for group in groups_in_flight(session):  # its messages go to other members after a crash
            group.active_holders.add(session)
            puts += group.puts()
    core.store(puts, FAST)  # the caller has them written
    registry.connected(client)
    if client.version != V5:
        return recipient, _connack_before_5(client.version, present), bool(puts)
    client.ack_offsets = packet.properties.first_user_property("ack-offsets") == "1"
    client.wants_reasons = packet.properties.request_problem_information != 0
    client.window = ReceiveWindow(core.settings.receive_maximum)
    connack = ConnackPacket(present, 0, _granted(client, packet, expiry_s))
    return recipient, encode_within(connack, V5, recipient.max_packet_bytes), bool(puts)


@cache
def _connack_before_5(version: int, is_present: bool) -> bytes:  # noqa: FBT001  keywords make the cache slow
    return ConnackPacket(is_present).encode(version)


def _keep_alive_s(client: Client, packet: ConnectPacket) -> int:
    """Return the keep alive that applies in MQTT 5, where the broker may shorten it; 0: none."""
    asked_s, limit_s = packet.keep_alive, (client.core.settings.max_keep_alive_ms or 0) // 1000
    is_limited = limit_s and not 0 < asked_s <= limit_s
    return limit_s if is_limited else asked_s


def _granted(client: Client, packet: ConnectPacket, expiry_s: int) -> Properties:
    """Return the properties of the CONNACK: the limits of the broker, and options that differ from the request."""
    settings, granted = client.core.settings, Properties()
    # The CONNACK never has an Authentication Method, because the client sent none (5.0 [MQTT-4.12.0-6]). It never has
    # Response Information either, which is optional (5.0 [MQTT-3.1.2-28]): clients choose their own response topics.
    granted.topic_alias_maximum = TOPIC_ALIAS_MAXIMUM
    if not packet.client_id:
        granted.assigned_client_identifier = client.client_id  # 5.0 [MQTT-3.2.2-16]
    # Paho for Python takes a larger value for a protocol error, and the limit may be one byte larger: 256 MiB.
    granted.maximum_packet_size = min(settings.max_packet_bytes, MAX_REMAINING_LENGTH)
    if settings.receive_maximum < MAX_RECEIVE_MAXIMUM:
        # Leave out the largest value, which is the default, because Paho Java reads it as -1.
        granted.receive_maximum = settings.receive_maximum
    keep_alive_s = _keep_alive_s(client, packet)
    if keep_alive_s != packet.keep_alive:
        granted.server_keep_alive = keep_alive_s  # 5.0 [MQTT-3.2.2-21], [MQTT-3.2.2-22]
    if expiry_s != packet.session_expiry_interval:
        granted.session_expiry_interval = expiry_s
    if packet.properties.first_user_property("bridge") is not None:
        # The bridge of another Highway may rely on sequences, and identifies the logs of this broker by the name.
        granted.add_user_property("highway", client.core.generation)
    if client.bridge >= BridgeKind.HIGHWAY_2:
        granted.add_user_property("bridge", VERSION)
        if not client.core.time.doubt:
            granted.add_user_property("time", str(client.core.clock.now_ms()))
    if client.bridge is BridgeKind.BOOKMARKING:
        granted.add_user_property(CLOCK, str(clock_ms(client.core)))
    return granted
