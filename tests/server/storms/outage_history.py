"""What the devices, the plugin and the operator have seen during one simulated run. Times are simulated seconds."""

import math
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

NEVER = math.inf


class Timing(NamedTuple):
    """`plugin_timeout`, `plugin_cache` and `plugin_grace`."""

    timeout_s: int
    cache_s: int
    grace_s: int


class Period(NamedTuple):
    kind: str
    start: float
    end: float


@dataclass(eq=False)
class Connection:
    client_id: str
    number: int  # unique in a run
    version: int
    opened_at: float
    accepted_at: float = NEVER
    has_session: bool = False  # the flag of CONNACK, which MQTT 3.1 lacks
    ended_at: float = NEVER
    ending: str = ""  # "DISCONNECT", "lost", or "closed by the broker"
    sent: list = field(default_factory=list)  # of `Sending`
    pings: list = field(default_factory=list)  # of `Request`
    subscribes: list = field(default_factory=list)  # of `Request`
    deliveries: list = field(default_factory=list)  # of `Arrival`


@dataclass(eq=False)
class Request:
    """A PINGREQ or a SUBSCRIBE."""

    sent_at: float
    answered_at: float = NEVER
    is_granted: bool = False


@dataclass(eq=False)
class Message:
    topic: str
    number: int  # counts the messages of a device
    qos: int
    size: int
    is_numbered: bool  # whether it has `highway-producer` and `highway-sequence`
    sendings: list = field(default_factory=list)
    answered_at: float = NEVER  # by PUBACK or PUBREC
    is_refused: bool = False


@dataclass(eq=False)
class Sending:
    """One PUBLISH packet. Its label starts the payload, so that the log shows which connection has carried it."""

    message: Message
    connection: Connection
    sent_at: float
    stored_at: float = NEVER

    @property
    def label(self):
        return f"{self.message.number}@{self.connection.number}"


class Arrival(NamedTuple):
    """A message in the log, or at a subscriber."""

    time: float
    topic: str
    label: str


class Answer(NamedTuple):
    """A yes or a no of the plugin."""

    connection: Connection
    is_yes: bool
    asked_at: float
    time: float


class Event(NamedTuple):
    """A line of the trace. An empty `client_id` or `topic` means all."""

    time: float
    text: str
    client_id: str
    topic: str


@dataclass
class History:
    timing: Timing
    troubles: list = field(default_factory=list)  # periods in which the plugin is slow, hangs or fails
    operations: list = field(default_factory=list)  # periods of reloads and restarts
    without_plugins: list = field(default_factory=list)  # periods
    connections: list = field(default_factory=list)
    messages: list = field(default_factory=list)
    answers: dict = field(default_factory=lambda: defaultdict(list))  # by client id, action and topic
    log: list = field(default_factory=list)  # of `Arrival`
    events: list = field(default_factory=list)
    ended_at: float = NEVER

    def note(self, time, text, client_id="", topic=""):
        self.events.append(Event(time, text, client_id, topic))

    def sendings(self):
        """Return all PUBLISH packets by their labels."""
        return {each.label: each for connection in self.connections for each in connection.sent}

    def note_stored(self, arrivals):
        """Take the log at the end of the run."""
        self.log = arrivals
        sendings = self.sendings()
        for time, topic, label in arrivals:
            self.note(time, f"the log has {topic} {label}", topic.partition("/")[0], topic)
            if label in sendings:
                sendings[label].stored_at = time

    def trace(self, client_id, topic, start, end):
        """Return the events that concern a client's topic, with the last earlier ones that explain the state."""
        events = [
            event
            for event in sorted(self.events, key=lambda event: event.time)
            if event.time <= end and event.client_id in ("", client_id) and (not topic or event.topic in ("", topic))
        ]
        before = [event for event in events if event.time < start]
        context = [event for event in before[:-4] if not event.client_id][-3:] + before[-4:]
        lines = [f"{event.time:8.2f}  {event.text}" for event in context + events[len(before) :]]
        if len(lines) > 32:
            lines[16:-15] = [f"{'':8}  ({len(lines) - 31} more events)"]
        return lines
