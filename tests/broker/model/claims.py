"""What the broker owes to a session or a group, and the rules for each message that it sends."""

import math
from dataclasses import dataclass, field


@dataclass(eq=False)
class Published:
    """A message. Its number is its payload, and counts in the order of publishing."""

    number: int
    topic: str
    qos: int
    retain: bool
    log: str = ""
    offset: int = -1
    sent_ms: int = 0
    is_acknowledged: bool = False
    is_lost: bool = False  # in a crash, as the durability of its log allows
    due_from: int = 0  # it becomes due between these times
    due_by: int = 0
    may_wait: bool = False  # for its delay or for a former log, while other topics go on
    precedes: float = math.inf  # messages from this number on came at least a millisecond after it was visible
    expires_from: float = math.inf  # its Message Expiry Interval ends between these times
    expires_by: float = math.inf
    may_have_expired: bool = False
    has_expired: bool = False  # and the broker has since written all that it had buffered

    @property
    def entry(self):
        """The log of its topic entry. A `per_topic` log has a longer name."""
        return self.log.partition("/")[0]

    def __str__(self):
        return f"message {self.number} ({self.topic}, QoS {self.qos}, offset {self.offset} of {self.log})"


@dataclass(eq=False)
class Claim:
    """A message that a session or group gets once, in the order of its topic, or is told that it has missed."""

    message: Published
    # Subscriptions may change while the message waits. These are the values that they had meanwhile.
    levels: set = field(default_factory=set)
    permissions: set = field(default_factory=set)
    options: set = field(default_factory=set)
    reader_filters: set = field(default_factory=set)  # all filters of its session, which shares one position for them
    is_awaited: bool = False  # the claim began before any deletion of the message did
    is_excused: bool = False  # the broker may leave it out; each place that sets this gives the reason
    is_doubtful: bool = False  # the client can't know whether its subscription began in time
    is_withdrawn: bool = False  # at some moment, no filter matched it
    may_be_due_later: bool = False  # than a new subscription that matches it, although it is withdrawn
    was_paused: bool = False  # it may have waited for a permission, while other topics went on
    may_follow_retained: bool = False  # after a start, in a delayed log: see "Delivery and order" in the README
    is_resent_by_offset: bool = False  # after a start, if a topic was overtaken: see the same section
    keeps_topic_order: bool = True
    # The clients whose connection ended when the broker may have given it a packet id, and not written it yet.
    begun_for: set = field(default_factory=set)
    sent_with: int | None = None  # the QoS
    repeats: int = 0  # how often it may be sent once more; each place that raises this gives the reason
    is_rewound: bool = False  # a crash may have moved the position back to it
    is_received: bool = False
    is_answered: bool = False  # the broker has got a PUBACK or PUBREC
    is_skipped: bool = False  # by an operator, or by `max_deliveries`
    has_failed: bool = False  # `max_deliveries` has skipped it, which doesn't wait for the disk
    has_qos_1_copy: bool = False  # that was on its way at a seek, and may be stored as unacknowledged
    was_in_session: bool = False  # a member of the group that has a persistent session has got it

    @property
    def may_be_sent(self):
        return self.sent_with is None or self.repeats > 0

    @property
    def is_unfinished(self):
        """Whether the group must still send it, or get its acknowledgement."""
        is_owed = not (self.is_excused or self.is_doubtful or self.is_withdrawn)
        return is_owed and not self.is_answered and self.sent_with != 0

    def sent(self, name, qos):
        """Check a PUBLISH that continues no open exchange."""
        assert not self.is_skipped, f"not skipped: {name} got {self.message}"
        assert self.may_be_sent, f"duplicate: {name} got {self.message} again"
        assert min(self.levels) <= qos <= max(self.levels), f"wrong QoS: {name} got {self.message} with QoS {qos}"
        if self.sent_with is not None:
            self.repeats -= 1
        self.sent_with = qos

    def owe_again(self, *, is_on_its_way):
        """Start over after a seek. A copy that is on its way may still arrive, or return to the group."""
        self.repeats += bool(self.begun_for)
        self.keeps_topic_order = not is_on_its_way and not self.repeats
        self.has_qos_1_copy |= is_on_its_way and self.sent_with == 1
        self.sent_with = None
        self.is_received = self.is_skipped = self.is_excused = self.is_withdrawn = False
        self.is_awaited = self.is_answered = False

    def crashed(self):
        # Positions are stored once a second, and not for each message. Only QoS 2 promises more: [MQTT-4.3.3].
        if self.repeats or self.has_qos_1_copy or (self.sent_with != 2 and self.levels - {2}):
            self.repeats += self.sent_with is not None or bool(self.begun_for)
            self.is_rewound = True
        # A member's session may have stored it as in flight, and the group remembers its skips only in memory.
        self.is_skipped &= not self.was_in_session and not self.has_failed
        # The publisher has to send it again.
        self.is_excused |= self.message.is_lost and not self.message.is_acknowledged


class Claims(dict):
    """The claims of one session or group, by the number of the message."""

    def __init__(self, name):
        super().__init__()
        self.name = name
        self.told_gaps = set()  # to the client, as (log, first offset, last offset); a user property's log is None

    def unreceived(self):
        return [claim for claim in self.values() if not claim.is_received]

    def waiting(self):
        owed = (claim for claim in self.unreceived() if not claim.message.may_have_expired)
        return [claim for claim in owed if not claim.is_excused and not claim.is_doubtful]

    def of(self, message):
        assert message.number in self, (
            f"unexpected: {self.name} got {message}, for which it had no subscription, or which it got long ago"
        )
        return self[message.number]

    def withdraw(self, claim, *, is_in_flight):
        """Note that no filter matches a message any more."""
        claim.is_withdrawn, claim.may_be_due_later = True, False
        # What is in flight is completed: [MQTT-3.10.4-3]. What is buffered may still be sent: MQTT 3.10.4.
        claim.is_excused |= not is_in_flight

    def forget_withdrawn(self):
        """Forbid the withdrawn messages. Call this when the broker has written all that it had buffered."""
        for claim in [claim for claim in self.values() if claim.is_withdrawn]:
            if claim.sent_with is None and not claim.begun_for and not claim.may_be_due_later:
                del self[claim.message.number]

    def was_told_of(self, message):
        return _covers(self.told_gaps, message)

    def check_reported(self, shown_gaps, can_be_told):
        """Check that each message that did not arrive was reported as missed."""
        for message in [claim.message for claim in self.waiting()]:
            assert _covers(shown_gaps, message), f"silent loss: operators don't see that {self.name} missed {message}"
            assert self.was_told_of(message) or not can_be_told(message), (
                f"no notice: {self.name} wasn't told that it missed {message}"
            )


def _covers(gaps, message):
    names = None, message.log, message.entry
    return any(log in names and first <= message.offset <= last for log, first, last in gaps)
