"""The receiving side of a session: its connection, its rights, and whether it can take a message now.

Readers and deliveries use only this part. `Session` adds the subscriptions, and what is stored.
"""

from __future__ import annotations

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

from highway.broker.access.authorisation import Question, Right, Rights
from highway.broker.core import Puts, serve
from highway.broker.extensions.bridging import BridgeKind
from highway.broker.extensions.plain_replays import gets_gap_messages
from highway.broker.logs.cursor import Reader
from highway.broker.logs.feed import Feed
from highway.broker.logs.loader import Loader
from highway.broker.logs.routing import Router
from highway.broker.logs.subscription import Plan
from highway.broker.scheduling import TimerHandle
from highway.log_lines import about
from highway.mqtt import V5, ReasonCode
from highway.storage import Gap

from .history import Observed
from .inflight import Inflight
from .link import Link, TopicAliases
from .notices import NOTICE_TOPICS, Notices
from .outbox import Held, Outbox

logger = logging.getLogger("highway.broker")


@dataclass(slots=True, eq=False, repr=False, kw_only=True)
class Recipient(Observed, ABC):
    """One client as the target of deliveries."""

    router: Router
    persistent: bool = False  # whether the session outlives the connection

    # The connection.
    link: Link | None = None  # None while the client is offline
    _end: Callable[[int], None] | None = None  # closes the connection with a reason code
    version: int = 0  # of the protocol; 0 until the client connects
    last_version: int = 0  # the same, but stored with the session; 0 if an earlier release stored it
    bridge: BridgeKind = BridgeKind.NONE
    max_packet_bytes: int = 0  # the largest packet that the client takes
    topic_aliases: TopicAliases | None = None  # None if the client takes none: 5.0 [MQTT-3.1.2-27]
    _outbox: Outbox | None = None
    _waits_for_outbox: bool = False
    _corked: int = 0  # number of CONNACKs and SUBACKs that must be sent before anything else
    _cork: Held | None = None  # holds back the messages without a log until then

    # Rights.
    _user: str | None = None  # the name of the connected client for access rules
    rights: Rights | None = None  # None: everything is allowed
    # Names of subscriptions that the client has no right to any more; None if there is nothing to pause or resume.
    _lost_rights: set[bytes] | None = None

    # Messages.
    uses_no_local: bool = False  # whether a subscription has or had No Local
    inflight: Inflight = field(init=False)
    notices: Notices = field(init=False)
    behind: dict[Reader, None] = field(default_factory=dict)  # readers in CATCHUP, in the order of their turns
    idle: int = 0  # the last ones of them, which had nothing to send since the last `wake`
    loaded: tuple[Loader, ...] = ()  # see `Consumer`
    postponed: frozenset[Feed] = frozenset()  # see `Session.postpone_log`
    resend_waits: int = 0  # writes that must finish before anything is resent
    # Digests of received QoS 2 messages that are not released, by packet id; b"" if unknown.
    received: dict[int, bytes] = field(default_factory=dict)
    _wakes_at: float = math.inf  # monotonic time at which a timer continues the delivery, because a rate is exceeded
    _timer: TimerHandle | None = None

    @property
    def name(self) -> str:
        return self.client_id

    @abstractmethod
    def wake_all(self) -> None:
        """Schedule deliveries by the session and by the groups that it belongs to."""

    @abstractmethod
    def notice_plan(self, topic_name: bytes) -> Plan:
        """Return how the client gets notices on a topic."""

    @abstractmethod
    def put(self) -> tuple[bytes, bytes]:
        """Return the change that stores the session, without subscriptions, positions and messages in flight."""

    @abstractmethod
    def progress_puts(self) -> Puts:
        """Return the changes that store the messages in flight, and the positions after them."""

    @abstractmethod
    def subscription_puts(self, names: Iterable[bytes]) -> Puts:
        """Return the changes that store the subscriptions with these names."""

    def wake(self) -> None:
        self.idle = 0
        self.core.deliveries.schedule(self)

    def failed(self, error: Exception) -> None:
        """Log an error that occurred for this client, and disconnect it in a later turn of the event loop."""
        logger.error("client disconnected: internal error", extra=about(client=self.client_id), exc_info=error)
        if self._end is not None:
            self._corked += 1  # send nothing more on this connection
            self.core.scheduler.call_soon(self._end, ReasonCode.UNSPECIFIED_ERROR)

    # Rights.

    def may(self, right: Right, topic: bytes, *, selects: bool = False) -> bool | None:
        """Return whether the client may get messages on a topic, or with `selects`, subscribe to a topic filter.

        Returns None while the decision is pending; the session's delivery is scheduled afterwards.
        """
        if self.rights is None or topic.startswith(NOTICE_TOPICS):
            return True
        question = Question(right, topic, selects)
        verdict = self.rights.verdict(question)
        if verdict is None:
            self.rights.ask_once(question, self._decided)
        return verdict

    def is_known_to_get(self, right: Right, topic_name: bytes) -> bool:
        """Return whether the client has a right, without asking plugins. An offline client may return with others."""
        if self.rights is None:
            return self.link is not None or self.core.settings.acl is None
        return self.link is not None and bool(self.rights.verdict(Question(right, topic_name)))

    def _decided(self) -> None:
        """Continue the deliveries that waited for a decision about a topic or filter."""
        if self.link is not None:
            self.recheck()

    def recheck(self, lost: Iterable[bytes] = ()) -> None:
        """Schedule deliveries, which first pause the subscriptions `lost`, and resume those that are allowed again."""
        self._lost_rights = {*(self._lost_rights or ()), *lost}
        self.wake_all()

    # Notices.

    def notify(self, topic_name: str, value: dict[str, object], *, unasked: bool = False) -> None:
        """Send a notice about the client's own subscriptions, if it subscribes to the topic or gets it `unasked`."""
        if unasked or self.notice_plan(topic_name.encode()).qos >= 0:
            self.notices.add_message(topic_name, value, unasked=unasked)
            if self.link is not None:
                self.wake()

    def note_gap(self, source: bytes, log: str, gap: Gap, *, is_plain: bool = False) -> None:
        """Record a gap of the reader `source` for operators, and report it to the client."""
        self.note_missed(log, gap)
        value = {"from": gap.from_offset, "to": gap.to_offset - 1, "reason": gap.reason}
        self.notify(f"$gap/{log}", value, unasked=gets_gap_messages(self.last_version, is_plain=is_plain))
        if self.version in (V5, 0):  # only MQTT 5 has user properties
            self.notices.add_gap(source, log, gap)

    # Sending.

    def is_blocked(self) -> bool:
        """Return whether nothing can be sent now: offline, before a CONNACK or SUBACK, or with too many unsent bytes."""
        if self.link is None or self._outbox is None or self._corked:
            return True
        return self.link.congested or self._outbox.held_bytes >= self.core.settings.write_buffer_bytes

    def is_outbox_full(self) -> bool:
        """Return whether a write buffer of packets is held back. The link doesn't know of these."""
        return self._outbox is not None and self._outbox.held_bytes >= self.core.settings.write_buffer_bytes

    def admit_unlogged(self) -> bool:
        """Return whether a message that no log holds may be sent. It follows a CONNACK or SUBACK that still waits.

        A SUBSCRIBE must not interrupt the flow of messages: 5.0 [MQTT-3.8.4-4].
        """
        if self.link is None or self._outbox is None or self.link.congested:
            return False
        if self._corked and self._cork is None:
            self._cork = self._outbox.hold(b"", 0, 0)
        return not self.is_outbox_full()

    def has_written_all(self) -> bool:
        """Return whether no packet waits for the disk; if one does, the session is woken after it."""
        self._waits_for_outbox = self._outbox is not None and self._outbox.held_bytes > 0
        return not self._waits_for_outbox

    def may_catch_up(self) -> bool:
        """Return whether `limits.catchup_bytes` allows more stored messages now; if not, set a timer to continue."""
        wait_s = self.core.charge_catchup(self.client_id, 0)
        if wait_s and self.wake_after(wait_s):
            self.core.counters.limited["catchup_bytes"] += 1
        return not wait_s

    def wake_after(self, delay_s: float) -> bool:
        """Schedule deliveries some time later; return False if a timer that ends earlier is set already."""
        wakes_at = self.core.clock.monotonic() + delay_s
        if wakes_at >= self._wakes_at:
            return False
        self._wakes_at = wakes_at
        if self._timer is not None:
            self._timer.cancel()  # a reader that must wait longer asks again
        self._timer = self.core.scheduler.call_later(delay_s, self._go_on)
        return True

    def _go_on(self) -> None:
        self._wakes_at, self._timer = math.inf, None
        self.wake_all()

    def send(self, data: bytes, count: int, payload_bytes: int, *, has_qos_2: bool = False) -> None:
        """Send `count` PUBLISH packets with `payload_bytes` bytes of payload; `has_qos_2` if any begins an exchange."""
        outbox = self._outbox
        if outbox is None:
            return
        if not has_qos_2 or not (self.persistent or self.received):
            outbox.send(data, count, payload_bytes)
            return
        release = partial(self._release, outbox, outbox.hold(data, count, payload_bytes))
        if self.persistent:
            self.when_stored(release, self._online_progress_puts)
        else:  # a client gets the PUBREC before its own message
            self.core.scheduler.call_soon(serve, self, release)

    def _online_progress_puts(self) -> Puts:
        # A session that has gone offline has stored them, or has ended.
        if not self.persistent or self.link is None:
            return []
        try:
            return self.progress_puts()
        except Exception as error:  # noqa: BLE001  it is logged, and other sessions wait for the same write
            self._outbox = None  # its packets must not be sent, because their ids aren't stored
            self.failed(error)
            return []

    def _release(self, outbox: Outbox, held: Held) -> None:
        if outbox is self._outbox:  # on a new connection, these messages are among those that are resent
            was_blocked = self.is_blocked()
            outbox.release(held)
            if was_blocked or self._waits_for_outbox:
                self._waits_for_outbox = False
                self.wake_all()

    def when_stored(self, stored: Callable[[], None] | None = None, changes: Callable[[], Puts] = list) -> None:
        """Call `stored` when `changes` and all earlier ones are durable. Until then, the session resends nothing."""
        self.resend_waits += 1
        self.core.syncs.request(partial(serve, self, self._stored, stored), changes)

    def _stored(self, stored: Callable[[], None] | None) -> None:
        self.resend_waits -= 1
        if stored is not None:
            stored()
        if self.inflight.resend:
            self.wake()  # the resend has waited for this
