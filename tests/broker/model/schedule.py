"""When a message is due: after the delay that its log had when it was stored, and after older ones that are still there."""

from collections import defaultdict

from tests.broker.model import fleet

LOOK_MS = 1100  # the broker looks for due messages at least once a second


class Schedule:
    def __init__(self, clock, entries, is_stored):
        self._is_stored = is_stored
        self._clock = clock
        self._entries = entries
        self._delays = {}  # those that a log may have now, by the log of the entry
        self._delayed = defaultdict(list)  # by log: the messages that surely have a delay
        self._log_by = defaultdict(int)  # by log: when its own delay has passed for all its messages
        self._topic_by = defaultdict(int)  # by topic: `due_by` of its last message
        self._moved = {}  # by filter: when all is due that its former logs hold
        self._ever_delayed = set()  # in such a log, each message waits until the broker has looked at its time
        self._met_move = set()  # the logs of the entries that match a moved topic: a reader takes them by offset
        self._rested = {}  # the messages that may not be due yet, with the time of the first rest after `due_by`
        self._blocked_below = 0  # the messages below this number may have waited for the retry of a read
        self.started()

    def started(self):
        self._started_ms = self._clock.now_ms()
        self._ever_delayed |= {entry.log for entry in self._entries if entry.delay_ms}
        self._fixed = {entry.log for entry in self._entries if not entry.per_topic}
        self._delays.update({entry.log: {entry.delay_ms} for entry in self._entries})

    def remove_hidden_entries(self, entries, published):
        """Let messages wait for the delayed log of a removed entry that matches them, even if another one took them."""
        kept = {(entry.topic_filter, entry.log) for entry in entries}
        for entry in self._entries:
            due_by = self._log_by.get(entry.log, 0)
            if (entry.topic_filter, entry.log) in kept or due_by < self._clock.now_ms():
                continue
            for message in published:
                if _takes(entry, message.topic) and message.log != entry.log and message.due_by < due_by:
                    message.due_by, message.may_wait = due_by, True
                    self._rested[message] = None

    def change_entries(self, entries):
        before, self._entries = self._entries, entries
        for entry in entries:
            # A log keeps its delay until the next start. The others may be opened only now, with the new one.
            if entry.log not in self._fixed:
                self._delays[entry.log].add(entry.delay_ms)
        for topic_filter in _moved_filters(before, entries):
            topics = [topic for topic in fleet.TOPICS if fleet.matches(topic_filter, topic)]
            former = {entry.log for entry in before for topic in topics if _takes(entry, topic)}
            self._met_move |= former | {entry.log for entry in entries for topic in topics if _takes(entry, topic)}
            waits = [time for log, time in self._log_by.items() if log.partition("/")[0] in former]
            self._moved[topic_filter] = max([self._moved.get(topic_filter, 0), *waits])

    def stored(self, message, sent_ms):
        """Set the times of a message that was sent at `sent_ms`, and that its log has just taken."""
        log, topic = message.log, message.topic
        head = log.partition("/")[0]
        delays = self._delays.get(head, {0})
        first = next((entry for entry in self._entries if _takes(entry, topic)), None)
        if first and first.per_topic and first.log != head:  # `max_logs` has moved it
            self._moved.setdefault(first.topic_filter.decode(), 0)
            self._met_move |= {first.log, head}
        if min(delays):
            message.due_from = sent_ms + min(delays)
            self._delayed[log].append(message)
        if max(delays):
            self._log_by[log] = max(self._log_by[log], self._clock.now_ms() + max(delays))
        moves = [time for topic_filter, time in self._moved.items() if fleet.matches(topic_filter, topic)]
        message.due_by = self._topic_by[topic] = max([self._log_by[log], self._topic_by[topic], *moves])
        is_delayed = message.due_by >= sent_ms or any(one.due_by <= message.due_by for one in self._rested)
        if is_delayed:
            self._rested[message] = None
        message.may_wait = is_delayed or bool(moves)

    def broker_rests(self):
        """Note that the broker has nothing to do. A message is surely due if it has had the time to find that out."""
        now = self._clock.now_ms()
        for message, since in list(self._rested.items()):
            if since is None and now > message.due_by:
                self._rested[message] = now
            elif since is not None and now >= since + LOOK_MS:
                del self._rested[message]

    def reads_have_failed(self, published):
        """Note that a reader may go on with its other logs, until the failed read is retried."""
        self._blocked_below = published

    def may_be_overtaken(self, message):
        """Return whether newer messages of other topics may come first. MQTT 4.6 orders only those of one topic."""
        may_wait = message.may_wait or message.number < self._blocked_below
        return may_wait or message.entry in self._ever_delayed | self._met_move

    def may_be_held_up(self, message):
        """Return whether a message may have waited for a former log or a failed read, while its reader went on."""
        return (message.may_wait and message.entry in self._met_move) or message.number < self._blocked_below

    def was_ever_delayed(self, message):
        return message.entry in self._ever_delayed

    def is_early(self, message):
        now = self._clock.now_ms()
        older = (one for one in self._delayed[message.log] if now < one.due_from and one.number < message.number)
        return now < message.due_from or any(map(self._is_stored, older))

    def is_due(self, message):
        return message not in self._rested

    def undue(self):
        """Return the messages that may become due after this moment."""
        return [message for message in self._rested if message.due_by >= self._started_ms]

    def seconds_left(self):
        """Return how long it is wise to wait for the messages that aren't due; 0 if there are none."""
        now = self._clock.now_ms()
        return max((max(LOOK_MS, message.due_by + 1 - now) for message in self._rested), default=0) / 1000


def _takes(entry, topic):
    return fleet.matches(entry.topic_filter.decode(), topic)


def _moved_filters(before, after):
    """Return the filters of the entries that were added, removed, or put in another order."""
    old, new = ([(entry.topic_filter.decode(), entry.log) for entry in entries] for entries in (before, after))
    kept = zip([one for one in old if one in new], [one for one in new if one in old], strict=True)
    changed = {*old} ^ {*new} | {one for one, other in kept if one != other}
    return sorted(topic_filter for topic_filter, _ in changed)
