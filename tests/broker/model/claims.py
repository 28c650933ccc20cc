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
    is_acknowledged: bool = False
    is_lost: bool = False  # in a crash, as the durability of its log allows
    meets_move: bool = False  # its log may have to wait for a former log, while other logs go on
    precedes: float = math.inf  # messages from this number on came at least a millisecond after it was visible

    def __str__(self):
        return f"message {self.number} ({self.topic}, QoS {self.qos}, offset {self.offset} of {self.log})"


@dataclass(eq=False)
class Claim:
    """A message that a session or group may get, because it matched `filters` when it was published."""

    message: Published
    filters: set
    # A subscription may change while the message waits. These are the QoS levels and rights that it had meanwhile.
    levels: set = field(default_factory=set)
    rights: set = field(default_factory=set)
    is_required: bool = True
    keeps_topic_order: bool = True
    keeps_order: bool = True  # also among the messages of other topics
    needs_notice: bool = True  # if retention deletes it
    sent_with: int | None = None  # the QoS
    repeats: float = 0  # how often it may be sent once more
    is_received: bool = False

    def waive(self):
        """Let the broker choose whether it sends the message."""
        self.is_required = self.keeps_topic_order = self.keeps_order = False


class Claims(dict):
    """The claims of one session or group, by the number of the message."""

    def __init__(self, name):
        super().__init__()
        self.name = name
        self.shown_gaps = set()  # to operators, as (log, first offset, last offset)
        self.told_gaps = set()  # to the client; a user property names no log, which is None then

    def waiting(self):
        return [claim for claim in self.values() if claim.is_required and not claim.is_received]

    def sent(self, message, qos):
        """Check a PUBLISH that continues no open exchange, and return its claim."""
        claim = self.get(message.number)
        assert claim, (
            f"unexpected: {self.name} got {message}, for which it had no subscription, or which it got long ago"
        )
        assert claim.sent_with is None or claim.repeats, f"duplicate: {self.name} got {message} again"
        assert min(claim.levels) <= qos <= max(claim.levels), f"wrong QoS: {self.name} got {message} with QoS {qos}"
        if claim.sent_with is not None:
            claim.repeats -= 1
        claim.sent_with = qos
        return claim

    def crashed(self):
        for claim in self.values():
            if claim.repeats or (claim.sent_with != 2 and claim.levels != {2}):
                claim.repeats = math.inf  # it may be stored as in flight, and also lie behind the stored position
            if claim.message.is_lost:
                claim.waive()

    def interrupted(self, *, has_retained_qos_2=False):
        """Waive QoS 0 messages that may have waited behind a QoS 2 message when a connection ended."""
        has_qos_2 = any(2 in claim.levels and (claim.sent_with is None or claim.repeats) for claim in self.values())
        if has_qos_2 or has_retained_qos_2:
            for claim in self.waiting():
                if 0 in claim.levels:
                    claim.waive()

    def check_reported(self):
        """Check that each message that did not arrive was reported as missed."""
        for message in [claim.message for claim in self.waiting() if claim.needs_notice]:
            assert _covers(self.shown_gaps, message), (
                f"silent loss: operators don't see that {self.name} missed {message}"
            )
            assert _covers(self.told_gaps, message), f"no notice: {self.name} wasn't told that it missed {message}"


def _covers(gaps, message):
    return any(log in (None, message.log) and first <= message.offset <= last for log, first, last in gaps)
