"""Which messages may leave their log, and which of those the broker still has to deliver.

The storage is asked only whether a message is still there. Whether it may be gone follows from the steps of the run.

    cause                                     a session that waits for the message
    a trim, or a configured retention time    gets a notice
    a size limit, or the built-in retention   gets the message, within the allowance of flood protection
    a crash                                   gets a notice; see `crashes`
"""

from collections import defaultdict, deque

from tests.broker.model import fleet

# The allowance that docs/limits.md promises, unless the run has lowered it. No run comes near 1 MiB for a subscription.
MAX_WAITING = 1000
MAX_KEPT_BYTES = 32 * 1024 * 1024
COPY_BYTES = 300  # at most: 200 for each copy, the message, and the filters that wait for it
RETRIED_READS = 3  # flood protection outlasts so many failed reads


class Deletions:
    def __init__(self, ledger):
        self._ledger = ledger
        self._harness = ledger.harness
        self._stored = defaultdict(deque)  # by log, oldest first
        self._trimmed_below = defaultdict(int)  # an offset, by log
        self._pushed_out = set()  # the messages that have left their log, and may have a copy
        self._unprotected = set()  # those of them that need not have one
        self._has_been_named = False  # a named group gets copies of QoS 0 messages
        self._has_been_upgraded = False  # and so does everybody under `min_qos`
        self._upgraded_from = 0  # the number of the first message since `min_qos` last changed
        self._upgraded = set()  # the QoS 0 messages that left their log while it surely had `min_qos: 1`
        self._named_from = 0  # the number of the first message since the group last got its name
        self._delivered_below = 0  # the messages below this number use up nobody's allowance

    def stored(self, message):
        self._stored[message.log].append(message)

    def trimmed(self, log, offset):
        self._trimmed_below[log] = max(offset, self._trimmed_below[log])

    def group_named(self):
        self._has_been_named = True
        self._named_from = len(self._ledger.published)

    def min_qos_changed(self):
        self._has_been_upgraded = True
        self._upgraded_from = len(self._ledger.published)

    def all_delivered(self):
        self._delivered_below = len(self._ledger.published)

    def rewound(self):
        """Note that a replay or a seek may wait for old messages again."""
        self._delivered_below = 0

    def started(self):
        """Watch all messages again, because a stop undoes a deletion that no checkpoint has recorded."""
        self._stored.clear()
        for message in filter(self._ledger.is_stored, self._ledger.published):
            self.stored(message)

    def check(self):
        """Check the messages that have left their logs since the last call."""
        for messages in self._stored.values():
            while messages and not self._ledger.is_stored(messages[0]):
                self._check_deleted(messages.popleft())

    def _check_deleted(self, message):
        harness = self._harness
        is_built_in = harness.built_in_retention and message.log == fleet.OTHER and self._is_old(message)
        may_be_pushed_out = harness.size_limit or is_built_in
        assert may_be_pushed_out or self._is_given_up(message), f"deleted without a cause: {message}"
        if may_be_pushed_out and self._may_be_copied(message) and not message.is_lost:
            self._pushed_out.add(message)
            if message.number >= self._upgraded_from and self._ledger.min_qos(message) == {1}:
                self._upgraded.add(message)
            # The README of the broker names the first exception: a message whose delay hasn't passed isn't copied.
            if not self._ledger.schedule.is_due(message) or harness.failed_reads > RETRIED_READS:
                self._unprotected.add(message)

    def _may_be_copied(self, message):
        is_job = self._has_been_named and fleet.matches(fleet.SHARE, message.topic)
        return message.qos or is_job or self._has_been_upgraded

    def _is_job_of_named_group(self, claim):
        ledger, number = self._ledger, claim.message.number
        return ledger.is_named and number >= self._named_from and ledger.group.get(number) is claim

    def _is_old(self, message):
        return self._harness.clock.now_ms() >= message.sent_ms + fleet.RETENTION_S * 1000

    def _is_given_up(self, message):
        """Return whether the operator has accepted the loss of a message, including its copy."""
        is_too_old = message.entry in fleet.SHORT_LIVED and self._is_old(message)
        return message.is_lost or is_too_old or message.offset < self._trimmed_below[message.log]

    def may_have_copy(self, message):
        return message in self._pushed_out

    def must_have_copy(self, claim):
        """Return whether flood protection owes a session or group a message that has left its log."""
        message = claim.message
        if message not in self._pushed_out or message in self._unprotected or self._is_given_up(message):
            return False
        is_upgraded = message in self._upgraded and message.number >= self._upgraded_from
        has_qos = ((message.qos or is_upgraded) and 0 not in claim.levels) or self._is_job_of_named_group(claim)
        return claim.is_awaited and has_qos and self._is_within_allowance(claim)

    def _is_within_allowance(self, claim):
        """Count all that may be charged to a subscription, because the model doesn't know its stored position."""
        bounds = self._harness.bounds
        if len(self._pushed_out) * COPY_BYTES >= bounds.get("MAX_KEPT_BYTES", MAX_KEPT_BYTES):
            return False
        message = claim.message
        earlier = self._ledger.published[self._delivered_below : message.number]
        alike = [one for one in earlier if one.log == message.log and bool(one.qos) == bool(message.qos)]
        topics = [one.topic for one in alike if self._may_be_copied(one)]
        charged = sum(any(fleet.matches(name, topic) for name in claim.reader_filters) for topic in topics)
        return charged < bounds.get("MAX_WAITING", MAX_WAITING)
