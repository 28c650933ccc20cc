"""Persistent sessions that are away for days and weeks."""

from tests.broker.model.fleet import matches
from tests.broker.model.untuned.connection import join
from tests.broker.model.untuned.layout import DAY_S, HOUR_S, READERS
from tests.broker.model.untuned.promises import SESSION_DAYS, Backlog


class Readers:
    def __init__(self, site):
        self._site, self._records = site, site.records
        self._backlogs = {}  # of the readers that have a session
        self._left_ms = {}

    @property
    def awaited(self):
        backlogs = (backlog for name, backlog in self._backlogs.items() if self._site.has_session(name))
        return [message for backlog in backlogs for message in backlog.awaited]

    def on_published(self, messages):
        for name, backlog in self._backlogs.items():
            for message in messages:
                if matches(READERS[name].topic_filter, message.topic):
                    backlog.add(message)

    def reader_visits(self, name, count=None):
        """Connect, and handle everything. With `count`, the link dies after so many messages."""
        site, client = self._site, READERS[name]
        if site.now_ms - self._left_ms.get(name, 0) >= (SESSION_DAYS * DAY_S - HOUR_S) * 1000:
            leftovers = self._backlogs[name].awaited if name in self._backlogs else ()
            self._backlogs[name] = Backlog(site, lambda message: bool(message.qos and client.qos), leftovers)
        backlog = self._backlogs[name]
        connection = join(site, name, client)
        self._take(backlog, connection.handle(count))
        if count is None:
            site.wait_for(lambda: self._take(backlog, connection.handle()) or not backlog.missing)
            missing = backlog.missing
            assert not missing, f"lost reading: {name} lacks {len(missing)}, the first is {missing[0]}"
            backlog.clear()
        for packet in connection.lose():
            message = self._records.message_in(packet)
            if not (message.qos and client.qos):  # MQTT delivers it at most once
                backlog.excuse(message)
        self._left_ms[name] = site.now_ms

    def _take(self, backlog, packets):
        for packet in packets:
            backlog.handled(self._records.message_in(packet))

    def on_started(self, has_crashed):
        for backlog in self._backlogs.values() if has_crashed else ():
            backlog.crashed()

    def on_node_lost(self):
        self.on_started(has_crashed=True)

    def on_check(self):
        for backlog in self._backlogs.values():
            backlog.apply_retention()

    def on_balance(self):
        for name in list(self._backlogs):
            self.reader_visits(name)
