"""Firmware that subscribes with QoS 0, and whose link dies with commands on the wire."""

from tests.broker.model.fleet import matches
from tests.broker.model.site.commands import MAX_CONNECTIONS
from tests.broker.model.untuned.connection import join
from tests.broker.model.untuned.layout import FIRMWARE


class Firmware:
    def __init__(self, site):
        self._site, self._records = site, site.records
        self._failures = {name: {} for name in FIRMWARE}  # the connections that have lost each waiting command
        self._online = {}

    @property
    def awaited(self):
        return [command for commands in self._failures.values() for command in commands]

    def on_published(self, messages):
        for name, client in FIRMWARE.items():
            self._failures[name] |= {one: 0 for one in messages if matches(client.topic_filter, one.topic)}

    def _missing(self, name):
        days = self._site.harness.file.command_life_days
        waiting = (one for one, count in self._failures[name].items() if count < MAX_CONNECTIONS)
        return [one for one in waiting if not one.is_doubtful and not self._records.has_reached(one, days)]

    def firmware_connects(self, name):
        """Connect and subscribe. The commands stay on the wire until a step lets the device run them."""
        if name not in self._online:
            self._online[name] = join(self._site, name, FIRMWARE[name])

    def firmware_runs(self, name, count=None):
        """Run `count` commands, or all. In the latter case, none may be missing."""
        self.firmware_connects(name)

        def run():
            for packet in self._online[name].handle(count):
                self._failures[name].pop(self._records.message_in(packet), None)
            return count is not None or not self._missing(name)

        is_complete = self._site.wait_for(run)
        assert is_complete, f"lost command: {name} did not get {self._missing(name)[0]}"

    def link_dies(self, name):
        if name in self._online:
            self._count_failures(name, self._online.pop(name).lose())

    def on_stopping(self):
        for name, connection in self._online.items():
            self._count_failures(name, connection.unhandled())
        self._online.clear()

    def on_node_lost(self):
        for name in [name for name, connection in self._online.items() if not connection.is_open]:
            self._count_failures(name, self._online.pop(name).unhandled())

    def _count_failures(self, name, packets):
        for command in set(map(self._records.message_in, packets)) & self._failures[name].keys():
            self._failures[name][command] += 1

    def on_balance(self):
        for name in FIRMWARE:
            if self._missing(name):
                self.firmware_runs(name)
