"""What was published, and what the manual promises to a reader. `keeping` says which deletions lacked the room."""

from dataclasses import dataclass

from tests.broker.model.untuned.layout import DAY_S

COPIES = 1000  # flood protection keeps the oldest so many messages of a subscription; no run comes near their 1 MiB
SESSION_DAYS = 90


@dataclass(eq=False)
class Message:
    number: int
    topic: str
    qos: int
    moment: int
    published_ms: int
    is_acknowledged: bool = False  # set by `Connection`
    is_doubtful: bool = False  # it has QoS 0, and a kill may have lost it
    place: tuple | None = None  # its log and offset
    is_displaced: bool = False  # retention has deleted it, because the backlogs exceeded their room
    retain = False

    @property
    def payload(self):
        return b"%d" % self.number

    def __str__(self):
        return f"message {self.number} ({self.topic}, QoS {self.qos})"


class Records:
    def __init__(self, site):
        self._site = site
        self.messages = []

    def new_message(self, topic, qos):
        self.messages.append(Message(len(self.messages), topic, qos, self._site.moment(), self._site.now_ms))
        return self.messages[-1]

    def message_in(self, packet):
        message = self.messages[int(packet.payload)]
        assert packet.topic == message.topic, f"wrong topic: {message} came on {packet.topic}"
        return message

    def has_reached(self, message, days):
        """Return whether a message has reached an age."""
        return self._site.now_ms - message.published_ms >= days * DAY_S * 1000

    def crashed(self, **_):
        for message in self.messages:
            message.is_doubtful |= not message.qos and not self._site.is_synced(message.moment)

    def appended(self, log, offset, _topic, payload):
        self._site.keeping.appended(log.name, offset, self.messages[int(payload)] if payload.isdigit() else None)

    def check(self):
        self._site.keeping.check()


class Backlog:
    """The messages that one subscription or group waits for, oldest first."""

    def __init__(self, site, is_copied, leftovers=()):
        """`is_copied` says whether flood protection covers a message. `leftovers` may have ended with their session."""
        self._leftovers = list(leftovers)
        self._site, self._is_copied = site, is_copied
        self._is_owed = {}  # by message; one that isn't owed may still use up a copy
        self._handled_at = {}  # a moment, by message

    @property
    def missing(self):
        return [message for message, is_owed in self._is_owed.items() if is_owed and not message.is_doubtful]

    @property
    def awaited(self):
        """The messages for which the broker may keep a log."""
        return [*self._leftovers, *self._is_owed]

    def add(self, message, *, is_owed=True):
        self._is_owed[message] = is_owed

    def excuse(self, message):
        if message in self._is_owed:
            self._is_owed[message] = False

    def handled(self, message):
        self._is_owed.pop(message, None)
        self._handled_at[message] = self._site.moment()

    def clear(self):
        self._is_owed.clear()
        self._leftovers.clear()

    def crashed(self):
        """A kill may rewind the reader to messages that it has handled. They then use up copies again."""
        rewound = {one: False for one, moment in self._handled_at.items() if not self._site.is_synced(moment)}
        self._is_owed = dict(sorted((rewound | self._is_owed).items(), key=lambda item: item[0].number))

    def apply_retention(self):
        """Excuse the messages that have had neither the room nor a copy."""
        copies = 0
        for message in self._is_owed:
            is_copied = self._is_copied(message)
            copies += is_copied
            if message.is_displaced and not (is_copied and copies <= COPIES):
                self._is_owed[message] = False
