"""Retained messages: what a new subscriber gets, and in which order."""

from operator import attrgetter

from tests.broker.model.site import layout
from tests.broker.model.site.connection import SUBSCRIBE_ID
from tests.harness import packets5


class Retained:
    def __init__(self, site):
        self._site, self._records = site, site.records
        self._refused = set()  # the messages that a limit may have kept from being retained, by the broker's log
        self._unsettled = set()  # those whose turn to be retained may not have come at the last look
        self._seen_messages = self._seen_lines = 0

    def on_check(self):
        site, messages = self._site, self._records.messages
        self._unsettled.update(one for one in messages[self._seen_messages :] if one.retain)
        topics = {line.about["topic"] for line in site.lines_with("not retained", self._seen_lines)}
        self._refused.update(one for one in self._unsettled if one.topic in topics)
        self._seen_messages, self._seen_lines = len(messages), site.line_count
        if site.is_writable:
            self._unsettled.clear()

    def _possible_values(self, topic):
        """Return the last acknowledged value, and later ones without an answer. b"" stands for none."""
        values = {b""}
        for message in sorted(self._records.messages, key=attrgetter("moment")):
            if message.retain and message.topic == topic and (message.record or not message.payload):
                if message.is_acknowledged and not (message.may_be_lost or message.may_be_waiting):
                    values.clear()
                values |= {message.payload, b""} if message in self._refused else {message.payload}
        return values

    def look_at_retained(self, handling=0):
        """Subscribe twice. Retain Handling 0 gives the values both times, 1 only at first, and 2 never."""
        self.on_check()
        viewer = self._site.connect("viewer")
        for is_wanted in (handling < 2, handling == 0):
            assert viewer.subscribe((layout.EVERYTHING, packets5.option(1, retain_handling=handling))), (
                "refused: viewer"
            )
            got = [(packet.topic, packet.payload) for packet in viewer.read() if packet.retain]
            assert is_wanted or not got, f"wrong Retain Handling: {handling} gave {got}"
            if is_wanted:
                self._check_values(got)
        viewer.close()

    def _check_values(self, got):
        settings, values = self._site.harness.settings, dict(got)
        assert len(values) == len(got), f"retained twice: {got}"
        for topic in layout.TOPICS:
            value, possible = values.get(topic, b""), self._possible_values(topic)
            assert value in possible, (
                f"wrong retained: {topic} has {value.strip()}, not {sorted(map(bytes.strip, possible))}"
            )
        # A topic that has a value may exceed the limit by an eighth, so that a growing value isn't deleted.
        has_replaced = any(self._has_replaced_a_value(topic) for topic in values)
        max_bytes = settings.max_retained_bytes + has_replaced * (settings.max_retained_bytes // 8)
        is_within = len(values) <= settings.max_retained and sum(map(len, values.values())) <= max_bytes
        # A crash may come between storing a value and deleting it for lack of room.
        assert is_within or self._site.crashed_at, f"limit exceeded: {sorted(values)} are retained"

    def _has_replaced_a_value(self, topic):
        return sum(one.retain and one.topic == topic and bool(one.payload) for one in self._records.messages) > 1

    def on_balance(self):
        self.look_at_retained()

    def subscribe_and_publish(self, filters, topics, kind, progress, window):
        """A client's packets take effect in their order, and no older value of a topic follows a newer one."""
        site = self._site
        app = site.connect("app", receive_maximum=window)
        messages = [self._records.new_message(topic, "app", kind=kind) for topic in topics]
        app.send(packets5.subscribe(SUBSCRIBE_ID, *((name, 1) for name in filters)))
        for message in messages:
            app.send(app.encode(message))
            for _ in range(progress):
                site.harness.step()
        app.wait_until(lambda: len(app.answers) == len(messages))
        got = [self._records.message_in(packet) for packet in app.read()]
        is_complete = app.is_open
        app.close()
        for message in messages:
            site.parts["publishers"].note_waiting(message)
            is_wanted = message.is_acknowledged and any(layout.matches(name, message.topic) for name in filters)
            is_owed = (
                is_complete and is_wanted and not message.may_be_waiting and self._records.is_readable(message.record)
            )
            assert message in got or not is_owed, f"overtook its SUBSCRIBE: {message}"
        for topic in layout.TOPICS:
            numbers = [message.number for message in got if message.topic == topic]
            assert numbers == sorted(numbers), f"older after newer: {topic} gave {numbers}"
