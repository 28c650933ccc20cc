"""The steps of a CONNECT, in the order in which `connect.py` calls them. None of them waits."""

import logging
import uuid
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from typing import Any, Final

from highway.broker.access.authentication import Answer, Authenticator, Login
from highway.broker.access.authorisation import Permission, Permissions
from highway.broker.core import Core, Puts
from highway.broker.delivery.catch_up import attach
from highway.broker.delivery.groups.registry import groups_in_flight
from highway.broker.extensions.ages import CLOCK, clock_ms
from highway.broker.extensions.bookmarks import values_of
from highway.broker.extensions.bridge_properties import (
    ALARM_PREFIX,
    VERSION,
    VERSION_3,
    BridgeKind,
    bridge_kind,
    check_bridge_version,
)
from highway.broker.full_stores import StoreLimit, note_full
from highway.broker.logs.router import Router
from highway.broker.memory_budget import why_refused
from highway.broker.message import check_properties
from highway.broker.publishing.denials import Denial, note_denied
from highway.broker.publishing.dispatcher import Dispatcher
from highway.broker.publishing.wills import Wills
from highway.broker.refusals import RefusalKind
from highway.broker.sessions.prefixed_recipient import PrefixedRecipient
from highway.broker.sessions.recipient import Recipient
from highway.broker.sessions.session import Session
from highway.broker.settings import TOPIC_ALIAS_MAXIMUM
from highway.broker.special_topics import CONTROL_TOPICS
from highway.errors import NodeExpelledError, ProtocolError, StorageError
from highway.foundations.log_lines import about
from highway.foundations.token_texts import hide_tokens
from highway.foundations.waiting_line import SHORT_WAIT_S
from highway.mqtt import V5, ConnackPacket, ConnectPacket, Properties, ReasonCode, Will, encode_within
from highway.mqtt.wire import MAX_REMAINING_LENGTH
from highway.storage import FAST

from .admission import Admission, IdRequest
from .all_sessions import Sessions
from .bridge_bookmarks import is_foreign, note_visit
from .client import Client
from .connected_clients import ConnectedClients
from .foreign_bridges import ForeignPublisher, PrefixedForeignPublisher
from .hints import hint_at_missing_expiry
from .prefixed_clients import PrefixedPublisher
from .prefixed_logins import OTHER_PREFIX, enter_prefix, has_other_prefix, refused_as
from .publish import Publisher

logger: Final = logging.getLogger("highway.broker")

MAX_RECEIVE_MAXIMUM: Final = 65_535  # the largest value of the property
# Client ids are limited because the key of each stored subscription and position contains the client id. With a client
# id of 65,535 bytes, a SUBSCRIBE of 100 KB would take half a gigabyte.
MAX_CLIENT_ID_BYTES: Final = 512
ASSIGNED_PREFIX: Final = "auto-"  # prefix of the client ids that the broker assigns
_NO_BRIDGE: Final = BridgeKind.NONE
_BOOKMARKING: Final = BridgeKind.BOOKMARKING


class Verdict:
    """Holds an authenticator's answer. Most answers come synchronously, so the connection needn't be paused."""

    def __init__(self, authenticator: Authenticator, login: Login) -> None:
        self.authenticator = authenticator
        self.login = login
        self.answer: Answer | None = None
        self._waiting: Callable[[], None] | None = None

    def set(self, answer: Answer) -> None:
        self.answer = answer
        waiting, self._waiting = self._waiting, None  # breaks the reference cycle with the waiting coroutine
        if waiting is not None:
            waiting()

    def wait(self, callback: Callable[[], None]) -> None:
        self._waiting = callback


class ConnectSteps:
    """The steps for every client."""

    def __init__(
        self,
        core: Core,
        router: Router,
        dispatcher: Dispatcher,
        sessions: Sessions,
        clients: ConnectedClients,
        wills: Wills,
        admission: Admission,
    ) -> None:
        self._core = core
        self._router = router
        self._dispatcher = dispatcher
        self._sessions = sessions
        self._clients = clients
        self._wills = wills
        self._admission = admission
        self._refusals = core.devices.refusals
        self._refresh_client = admission.refresh_client  # all logins share this one bound method

    def assign_client_id(self, client: Client, packet: ConnectPacket) -> bool:
        """Give a client its id. Return False if its connection is closed instead."""
        # [MQTT-3.1.3-6] If the client id is empty, the server assigns one; 5.0 [MQTT-3.1.3-7]: and returns it in CONNACK.
        client.assign_client_id(packet.client_id or f"{ASSIGNED_PREFIX}{uuid.uuid4()}", packet.protocol_version)
        if packet.will is not None and packet.will.topic_name.startswith(CONTROL_TOPICS):
            # mosquitto receives control commands on this topic. Like mosquitto, close the connection without an answer.
            self._report_refusal(client, packet, "wills on $CONTROL topics are not allowed")
            client.link.close()
            return False
        return True

    def refuse(self, client: Client, packet: ConnectPacket, refusal: ProtocolError) -> None:
        """Send a CONNACK with the reason, and close the connection.

        3.1.1 [MQTT-3.2.2-5]; 5.0 [MQTT-3.1.3-8], [MQTT-3.1.4-2], [MQTT-3.2.2-7], [MQTT-4.12.0-4]
        """
        banned_user = client.identity.user if refusal.reason_code == ReasonCode.BANNED else None
        self._report_refusal(client, packet, refusal.detail, banned_user or "")
        self._core.counters.connects[ReasonCode(refusal.reason_code).name.lower()] += 1
        client.link.write(ConnackPacket(reason_code=refusal.reason_code).encode(client.version))
        client.link.close()

    def _report_refusal(self, client: Client, packet: ConnectPacket, why: str, banned_user: str = "") -> None:
        """Write a refusal to the log and the device list, without a token that the client has sent as a name."""
        client_id = _lasting_id(client, packet)
        client_id = hide_tokens(client_id if client.topic_prefix else refused_as(self._core, client, packet, client_id))
        why = hide_tokens(why)
        logger.warning("refused: %s", why, extra=about(client=client_id or None, peer=client.link.peer))
        reason, user = f"connection refused: {why}", hide_tokens(banned_user)
        self._core.note_refusal(client_id, client.link.peer, reason, RefusalKind.LOGIN, banned_user=user)

    # 1. Authenticate.

    def authenticate(self, client: Client, packet: ConnectPacket) -> Verdict:
        """Begin to identify a client. Raises ProtocolError if it is refused."""
        if packet.properties and packet.properties.authentication_method is not None:  # 5.0 [MQTT-4.12.0-1]
            raise ProtocolError("enhanced authentication is not supported", ReasonCode.BAD_AUTHENTICATION_METHOD)
        _check_length(packet.client_id, "client id")
        self._admission.check_bans(client)  # first, so that no password is checked for a banned address
        return self.ask_authenticator(client, packet)

    def ask_authenticator(self, client: Client, packet: ConnectPacket) -> Verdict:
        verdict = Verdict(self._admission.authenticator, client.begin_login(packet))
        verdict.login.refresh_client = self._refresh_client
        verdict.authenticator.authenticate(verdict.login, verdict.set)
        return verdict

    def take_verdict(self, client: Client, packet: ConnectPacket, verdict: Verdict) -> ConnectPacket:
        """Give a client its identity and its listener's topic prefix; return the CONNECT to use. Raises ProtocolError."""
        answer, login = verdict.answer, verdict.login
        if isinstance(answer, ProtocolError):
            # Raise a copy, because raising `answer` would create a reference cycle with its traceback.
            raise ProtocolError(answer.detail, answer.reason_code)
        assert answer is not None
        client.authenticated(answer)
        if login.is_id_replaced or login.is_id_reserved:
            _check_length(login.client_id, "user name, which use_username_as_clientid makes the client id,")
            client.assign_client_id(login.client_id, client.version)
        if answer.observer is None:  # otherwise a plugin may still need the password
            login.forget_password()
        if packet.properties:
            check_bridge_version(packet.properties)
        if self._core.settings.topic_prefixes:
            packet = enter_prefix(self._core, client, packet)
            _check_length(client.client_id, "client id, with the topic prefix,")
        return packet

    # 2. Check.

    def exceeds_reconnect_rate(self, client: Client, packet: ConnectPacket) -> bool:
        """Charge a login to its client's rate, or return True if it must first wait in line."""
        if not (packet.client_id or _lasting_id(client, packet)) or self._admission.reconnects.admits(client.rate_key):
            return False
        logger.info("connect delayed: limits.reconnect_rate is reached", extra=_about(client, packet))
        return True

    def may_be_connected(self, client: Client) -> bool:
        """Return whether an older connection or another node may have the session of a client."""
        return self._core.peers.may_take_sessions or client.client_id in self._clients

    def check(
        self, client: Client, packet: ConnectPacket, permissions: Permissions | None, *, was_queued: bool
    ) -> Will | None:
        """Check that a client may connect, and return the will to store. `accept` must follow at once.

        Raises ProtocolError if the client is refused, and Undecided if a plugin must decide about its will.
        """
        self._admission.check_bans(client)
        why_it_gives_way = self._check_owner(client, packet, was_queued=was_queued)
        will = packet.will and self._allowed_will(client, packet.will, permissions)
        self._ensure_capacity(client, packet)
        if why_it_gives_way:
            self._clients.give_way(client.client_id, why_it_gives_way)
        if self._refusals:
            sent_id = refused_as(self._core, client, packet, packet.client_id)
            self._core.devices.note_login(client.client_id, sent_id, client.link.peer)
        return will

    def _check_owner(self, client: Client, packet: ConnectPacket, *, was_queued: bool) -> str:
        """Return why the existing session with this client id must be ended, or "" if no session has to end.

        Raises ProtocolError if the client's login is no longer valid, or if the client may not use the client id.
        """
        identity, login = client.identity, client.login
        assert login is not None  # set during authentication
        if not self._admission.authenticator.still_accepts(identity):  # the settings may have changed
            raise ProtocolError(f"the login of user {identity.user!r} is not valid any more", ReasonCode.NOT_AUTHORIZED)
        if identity.is_stored:
            self._admission.old_secrets.note_deadline(client)
        if (client.topic_prefix or self._core.settings.topic_prefixes) and has_other_prefix(self._core, client):
            raise ProtocolError(OTHER_PREFIX, ReasonCode.SERVER_UNAVAILABLE)
        if login.ssl_object is not None and (fault := client.link.certificate_fault()):
            raise ProtocolError(fault, ReasonCode.NOT_AUTHORIZED)
        if client.client_id in self._clients or self._admission.order.opened_at:
            may_follow = self._may_be_script(client, packet, was_queued=was_queued)
            self._admission.check_order(client.client_id, client.link.opened_at, may_follow=may_follow)
        session = self._sessions.find(client.client_id)
        if session is None:
            return ""
        # Fast path: usually the same client resumes its own session.
        is_same_client = identity.owner or (session.listener == identity.listener and session.user == identity.user)
        if session.owner == identity.owner and is_same_client:
            return ""
        return self._admission.check_id_request(id_request_of(client))

    def _may_be_script(self, client: Client, packet: ConnectPacket, *, was_queued: bool) -> bool:
        """Return whether an overtaken login may be one of several scripts that share a client id, and can do no harm.

        Scripts overtake each other without any retry: by chance, or in a line of the broker. Without a will, the login
        can't mark a device as offline. After a long wait, its device may have vanished, so it must not get a session's
        messages either.
        """
        if packet.will is not None:
            return False
        is_quick = self._core.clock.monotonic() - client.link.opened_at <= SHORT_WAIT_S
        return is_quick or (was_queued and self._sessions.find(client.client_id) is None)

    def _allowed_will(self, client: Client, will: Will, permissions: Permissions | None) -> Will | None:
        """Return the will to store, or None if it is dropped. Raises ProtocolError to refuse the connection."""
        allowed = permissions is None or permissions.may(Permission.PUBLISH, will.topic_name)
        if not allowed or self._core.settings.is_brokers_own(will.topic_name):
            if self._core.settings.acl_drops_wills:
                denial = Denial.UNMATCHED if allowed else Denial.WILL
                note_denied(self._core, denial, will.topic_name, client.client_id, client.identity.user)
                return None
            why = f"no right to publish the will on {will.topic_name.decode()!r}"
            raise ProtocolError(why, ReasonCode.NOT_AUTHORIZED)
        check_properties(will.properties)
        if limit := self._router.exceeded_by(will.topic_name):
            raise ProtocolError(f"the topic of the will exceeds limits.{limit}", ReasonCode.TOPIC_NAME_INVALID)
        if not self._wills.has_capacity(client.client_id, will, client.identity.owner):
            raise ProtocolError(why_refused("a will of this size"), ReasonCode.QUOTA_EXCEEDED)
        return will

    def _ensure_capacity(self, client: Client, packet: ConnectPacket) -> None:
        """Raise ProtocolError if there are too many sessions. This is the last check, because it may end another session."""
        session = self._sessions.get(client.client_id)
        if session is not None and session.persistent:
            return  # the existing persistent session already counts towards `max_sessions`
        most_others = self._core.settings.max_sessions - 1
        excess = len(self._sessions) - (session is not None) - most_others
        needs_capacity = packet.session_expiry_interval and excess > 0 and not self._sessions.end_expired(excess)
        if needs_capacity and not self._admission.reclaim_capacity(id_request_of(client)):
            note_full(self._core, StoreLimit.SESSIONS)
            raise ProtocolError("limits.max_sessions is reached", ReasonCode.QUOTA_EXCEEDED)

    def accept(
        self, client: Client, packet: ConnectPacket, permissions: Permissions | None, will: Will | None
    ) -> tuple[bytes, bool]:
        """Run steps 3 to 5. Return the CONNACK, and whether it must wait until the changes are stored."""
        session, is_present, puts = self._take_over_session(client, packet)
        recipient, expiry_s = self._attach(client, packet, session, permissions, has_will=will is not None)
        puts += self._will_puts(client, packet, will)
        puts += _session_puts(session)
        self._core.store(puts, FAST)
        # The CONNACK is made before the wait, because a reload must not change the limits that it announces.
        connack = self._connack(client, packet, recipient, expiry_s, is_present=is_present)
        if puts and client.login is not None:  # the broker's own clients have no login
            # Suspend the login timeout. If the disk hangs, the timeout would publish the will of every connecting
            # client.
            client.login.begin_queueing()
        return connack, bool(puts)

    # 3. Take over.

    def _take_over_session(self, client: Client, packet: ConnectPacket) -> tuple[Session, bool, Puts]:
        """Close any older connection with this client id; return (session, whether it is resumed, changes to store)."""
        client_id, clean_start = client.client_id, packet.clean_start
        if packet.properties and not clean_start:
            clean_start = is_foreign(self._sessions.get(client_id), packet.properties)
        if client_id in self._clients:
            self._clients.take_over(client, clean_start=clean_start)
        self._wills.connected(client_id, client.identity.owner, self._sessions)
        return self._sessions.resume_or_begin(client_id, client.link.peer, clean_start=clean_start)

    # 4. Attach.

    def _attach(
        self,
        client: Client,
        packet: ConnectPacket,
        session: Session,
        permissions: Permissions | None,
        *,
        has_will: bool,
    ) -> tuple[Recipient, int]:
        """Attach a client to its session; return its recipient, and the granted session expiry in seconds."""
        core = self._core
        bridge = _NO_BRIDGE
        if packet.is_bridge or packet.properties:
            bridge = bridge_kind(packet, is_internal=client.identity.is_internal)
        if session.visit or bridge >= _BOOKMARKING:
            note_visit(session, packet.properties)

        self._sessions.log_in(session, client.identity)
        expiry_s = session.set_expiry(packet.session_expiry_interval, core.settings.session_expiry_ms)
        if not expiry_s and not packet.clean_start and not packet.session_expiry_interval:
            hint_at_missing_expiry(session)
        sending, receiving = (PrefixedRecipient, PrefixedPublisher) if client.topic_prefix else (Recipient, Publisher)
        recipient = sending(session, client.link, client.end, packet, permissions, bridge, self._keep_alive_s(packet))
        if recipient.is_foreign_bridge:
            receiving = PrefixedForeignPublisher if client.topic_prefix else ForeignPublisher
        publisher = receiving(client, recipient, packet, core, self._router, self._dispatcher, self._admission.rates)
        client.accept(recipient, publisher, has_will=has_will)
        attach(recipient, core.time.now_ms())
        self._clients.connected(client)
        return recipient, expiry_s

    # 5. Store.

    def _will_puts(self, client: Client, packet: ConnectPacket, will: Will | None) -> Puts:
        """Return the changes that store the will of a client, or delete that of its earlier connection."""
        if will is not None and packet.properties.session_expiry_interval == 0:
            # The session ends with its connection, and the will delay can't be longer.
            will = replace(will, delay_interval=0)
        return self._wills.set_puts(client.client_id, will, client.identity)

    # 6. CONNACK.

    def answer(
        self, client: Client, packet: ConnectPacket, connack: bytes, error: StorageError | None, *, has_waited: bool
    ) -> None:
        """Send the CONNACK that `accept` has made. `error` is why its changes couldn't be stored."""
        if has_waited and client.login is not None:
            client.login.end_queueing()
        if isinstance(error, NodeExpelledError):
            client.end(ReasonCode.SERVER_UNAVAILABLE)  # an expelled node would deliver duplicates
            return
        if error is not None:
            # Accept the client even if the disk is full or failing, so that subscribers can still read.
            logger.warning("session could not be stored: %s", error, extra=_about(client, packet))
        if connack:
            client.send_connack(connack, self._keep_alive_s(packet))
        else:
            client.end(ReasonCode.PACKET_TOO_LARGE)  # the client can't even receive the CONNACK

    def _connack(
        self, client: Client, packet: ConnectPacket, recipient: Recipient, expiry_s: int, *, is_present: bool
    ) -> bytes:
        """Return the CONNACK of an accepted client, or b"" if it is larger than the client accepts."""
        if client.version != V5:
            return _connack_before_5(client.version, is_present)
        granted = self._granted(client, packet, expiry_s)
        if recipient.declines_identifiers:
            granted.subscription_identifier_available = 0
        self._add_bridge_properties(granted, packet, recipient)
        return encode_within(ConnackPacket(is_present, 0, granted), V5, recipient.max_packet_bytes)

    def _granted(self, client: Client, packet: ConnectPacket, expiry_s: int) -> Properties:
        """Return the properties of the CONNACK: the limits of the broker, and options that differ from the request."""
        settings, granted = self._core.settings, Properties()
        # The CONNACK never has an Authentication Method, because the client sent none (5.0 [MQTT-4.12.0-6]). It never has
        # Response Information either, which is optional (5.0 [MQTT-3.1.2-28]): clients choose their own response topics.
        granted.topic_alias_maximum = TOPIC_ALIAS_MAXIMUM
        if not packet.client_id:
            granted.assigned_client_identifier = client.sent_id  # 5.0 [MQTT-3.2.2-16]
        # Paho for Python treats a value above MAX_REMAINING_LENGTH as a protocol error, and `max_packet` may be 256
        # MiB, which is one byte more.
        granted.maximum_packet_size = min(settings.max_packet_bytes, MAX_REMAINING_LENGTH)
        if settings.receive_maximum < MAX_RECEIVE_MAXIMUM:
            # Leave out the largest value, which is the default, because Paho Java reads it as -1.
            granted.receive_maximum = settings.receive_maximum
        keep_alive_s = self._keep_alive_s(packet)
        if keep_alive_s != packet.keep_alive:
            granted.server_keep_alive = keep_alive_s  # 5.0 [MQTT-3.2.2-21], [MQTT-3.2.2-22]
        if expiry_s != packet.session_expiry_interval:
            granted.session_expiry_interval = expiry_s
        return granted

    def _add_bridge_properties(self, granted: Properties, packet: ConnectPacket, recipient: Recipient) -> None:
        core, bridge = self._core, recipient.bridge
        if packet.properties.first_user_property("bridge") is not None:
            # Tell the bridge that this broker is a Highway, which deduplicates by sequence number. The bridge
            # identifies this broker's logs by the generation name.
            granted.add_user_property("highway", core.generation)
        if bridge.is_highway:
            core.links.note_visitor()
            granted.add_user_property("bridge", VERSION)
            time_ms = 0 if core.time.doubt else core.clock.now_ms()
            if time_ms:
                granted.add_user_property("time", str(time_ms))
            granted.add_user_property("bridge", VERSION_3)
            self._clients.gateway_clocks.add(recipient, time_ms)
            if prefixes := values_of(packet.properties, ALARM_PREFIX):
                self._clients.on_alarm_prefixes(recipient, prefixes)
        if bridge >= BridgeKind.BOOKMARKING:
            granted.add_user_property(CLOCK, str(clock_ms(core)))

    def _keep_alive_s(self, packet: ConnectPacket) -> int:
        """Return the effective keep alive in seconds, or 0 for none. The broker may shorten it only in MQTT 5."""
        limit_ms = self._core.settings.max_keep_alive_ms
        if packet.protocol_version != V5 or limit_ms is None or limit_ms < 1000:
            return packet.keep_alive
        limit_s = limit_ms // 1000
        return min(packet.keep_alive or limit_s, limit_s)


def _check_length(client_id: str, what: str) -> None:
    if len(client_id.encode()) > MAX_CLIENT_ID_BYTES:  # MQTT requires support for only 23 bytes: [MQTT-3.1.3-5]
        why = f"the {what} is longer than {MAX_CLIENT_ID_BYTES} bytes"
        raise ProtocolError(why, ReasonCode.CLIENT_IDENTIFIER_NOT_VALID)


def id_request_of(client: Client) -> IdRequest:
    """Return the request of an authenticated client for its client id."""
    identity, login = client.identity, client.login
    assert login is not None  # set during authentication
    return IdRequest(client.client_id, identity.user, identity.owner, identity.listener, login.is_id_reserved)


def _session_puts(session: Session) -> Puts:
    """Return the changes that store a persistent session, or delete the stored state of a non-persistent session."""
    if session.persistent:
        return [session.put()]
    puts = session.drop_puts()  # the session must end with this connection, even if the broker crashes
    if puts:
        for group in groups_in_flight(session):  # after a crash, other members must get the session's messages
            group.add_holder(session)
            puts += group.puts()
    return puts


@cache
def _connack_before_5(version: int, is_present: bool) -> bytes:  # noqa: FBT001  keywords make the cache slow
    return ConnackPacket(is_present).encode(version)


def _about(client: Client, packet: ConnectPacket) -> dict[str, Any]:
    return about(client=_lasting_id(client, packet) or None, peer=client.link.peer)


def _lasting_id(client: Client, packet: ConnectPacket) -> str:
    """Return the client id, or "" if the broker has generated the id for this connection."""
    return client.client_id if packet.client_id or client.sent_id == client.identity.user else ""
