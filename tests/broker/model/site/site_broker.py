"""The stepped broker, with the configuration of a site."""

import math

from highway.storage.log.log import Log
from tests.broker.harness import end_removed_groups
from tests.broker.model.site.configuration import Configuration
from tests.broker.model.stepped_broker import SteppedBroker


class SiteBroker(Configuration, SteppedBroker):
    def __init__(self, on_start, on_append, *, keys=(), events=False, plugins=False, turn_filters=None, **options):
        """`on_append` gets the log, offset, topic and payload of each record."""
        self._on_start, self._on_append = on_start, on_append
        self._downtime_s = 0
        Configuration.__init__(self, keys=keys, events=events, plugins=plugins)
        SteppedBroker.__init__(self, plugins=plugins, **options)
        if turn_filters:
            self._patches.setattr("highway.broker.connections.subscribe_operation.TURN_FILTERS", turn_filters)

    @property
    def brokers(self):
        return [self.broker]

    def any_broker(self):
        return self.broker

    @property
    def has_fault(self):
        return self.storage.fault is not None

    def _decide_later(self, decision):
        self._decisions.append(decision)

    def _watch_storage(self):
        append = Log.append

        def noting_records(log, topics, flags, properties, payloads, *args, **options):
            first = log.log_end_offset
            result = append(log, topics, flags, properties, payloads, *args, **options)
            for offset, (topic, payload) in enumerate(zip(topics, payloads, strict=True), first):
                self._on_append(log, offset, bytes(topic).decode(), bytes(payload))
            return result

        self._patches.setattr(Log, "append", noting_records)

    # The disk.

    def fill(self, *, has_reserve):
        disk = self.filesystem
        disk.capacity, disk.refused_writes = (disk._used(), 1) if has_reserve else (0, math.inf)

    def free(self):
        self.filesystem.capacity, self.filesystem.refused_writes = None, 0

    # The operator.

    def start(self):
        self.clock.advance(self._downtime_s)
        self._on_start()
        super().start()

    def stop(self, how, kept, downtime_s):
        self._downtime_s = downtime_s
        if how == "power cut":
            self.cut_power(kept)
        else:
            getattr(self, how)()

    def reload(self):
        """Apply the entries and `settings` in the order in which the server does."""
        before = {log.name for log in self.logs}
        self._configure_logs()
        self.storage.change_logs(self.logs, before - {log.name for log in self.logs})
        self.broker.reconfigure(self.settings)
        end_removed_groups(self.broker)
