"""Devices with a Last Will, and their connection events.

A will is published if, and only if, its connection ends without DISCONNECT, and before the device's later messages. A
reconnect under the same id cancels a will that still waits: for its delay, for `will_grace`, or for disk space. In the last
two cases, so does a connection with an identical will.
"""

import json
from dataclasses import dataclass

from tests.broker.model.site import layout
from tests.broker.model.site.connection import Connection
from tests.harness import packets5

ONLINE_ID = 63_000
STUBBORN = "stubborn"  # this device has a new id for each connection, but always the same will


@dataclass(eq=False)
class Visit:
    """One connection of a device."""

    device: str
    connection: Connection
    will: bytes
    online: bytes  # the payload that the device publishes after its CONNECT
    may_be_late: bool  # its will has a delay, or waits for `will_grace`
    changed_at: int  # the last moment at which the broker had to store something about the will
    counts: frozenset = frozenset([0])  # how often the will may be published in the end
    is_open: bool = True


class Devices:
    def __init__(self, site):
        self._site = site
        self._visits = []
        self._open = {}  # by device
        self._waiting = False  # whether a will of STUBBORN waits for disk space
        self._most_identical = 0  # the number of wills that STUBBORN may have caused

    def _records(self, device, payload=None):
        records = self._site.records.by_topic[f"status/{device}"]
        return [one for one in records if not one.is_lost and payload in (None, one.payload)]

    def device_connects(self, device, keeps_id, delay_s=0, qos=1):
        """The earlier connection is taken over if the device keeps its id, and is otherwise lost."""
        site, number = self._site, len(self._visits)
        is_stubborn = device == STUBBORN
        name = device if keeps_id and not is_stubborn else f"{device}-{number}"
        older = self._open.get(device)
        if older and older.connection.name != name:
            self.device_leaves(device, "lost")
        will = b"offline" if is_stubborn else b"offline %d" % number
        delay = {"will_delay_interval": delay_s} if delay_s and not is_stubborn else {}
        connection = site.connect(name, will=(f"status/{device}", will, 1, False), will_properties=delay)
        if device in self._open:
            self._ended(self._open[device], is_orderly=False)
        for visit in self._visits:
            if visit.connection.name == name and not self._records(device, visit.will):
                visit.counts, visit.changed_at = frozenset([0]), site.moment()
        visit = self._open[device] = Visit(device, connection, will, b"online %d" % number, bool(delay), site.moment())
        self._visits.append(visit)
        connection.send(packets5.publish(f"status/{device}", visit.online, qos=qos, packet_id=ONLINE_ID))
        connection.read()
        self._notice_closes()

    def device_leaves(self, device, how):
        """For `how`, see `Connection.close`."""
        self._notice_closes()
        if visit := self._open.get(device):
            visit.connection.close(how)
            self._ended(visit, is_orderly=how == "disconnect")

    def _notice_closes(self):
        """The broker closes a connection if it can't store a QoS 0 message."""
        for visit in [one for one in self._open.values() if not one.connection.is_open]:
            assert not self._site.is_writable, f"disconnected: {visit.connection.name}"
            self._ended(visit, is_orderly=False)

    def _ended(self, visit, *, is_orderly):
        site = self._site
        del self._open[visit.device]
        visit.is_open, visit.changed_at, visit.counts = False, site.moment(), frozenset([int(not is_orderly)])
        if visit.device == STUBBORN and not is_orderly:
            is_waiting = site.harness.storage.fault is not None
            # The will that has found the disk full is stored too, beside the newest of those that have waited.
            self._most_identical += (not self._waiting) + (is_waiting and not self._waiting)
            self._waiting = is_waiting
        elif visit.device != STUBBORN and site.is_writable and not visit.may_be_late:
            self._check_count(visit, is_final=True)

    def on_stopping(self):
        self._notice_closes()
        for visit in self._visits:
            visit.may_be_late |= not self._records(visit.device, visit.will) or visit.device == STUBBORN
        for visit in self._open.values():
            visit.is_open, visit.counts = False, frozenset([1])
            self._most_identical += visit.device == STUBBORN
        self._open, self._waiting = {}, False

    def on_started(self, has_crashed):
        for visit in self._visits:
            if has_crashed and not self._site.is_synced(visit.changed_at):  # see "Delivery and order" in the README
                visit.counts, visit.may_be_late = frozenset([0, 1]), True
                self._most_identical += visit.device == STUBBORN
            elif has_crashed and not self._records(visit.device, visit.will):
                visit.may_be_late = True

    # Checks.

    def on_check(self):
        self._notice_closes()
        self._waiting &= self._site.harness.storage.fault is not None
        for visit in self._visits:
            if visit.device != STUBBORN:
                self._check_count(visit, is_final=False)
                self._check_order(visit)
        self._check_identical()

    def _check_count(self, visit, *, is_final):
        count = len(self._records(visit.device, visit.will))
        assert count <= max(visit.counts), f"false will: {visit.will} was published {count} times"
        assert count >= min(visit.counts) or not is_final, f"lost will: {visit.will}"

    def _check_order(self, visit):
        later = [one.online for one in self._visits[self._visits.index(visit) + 1 :] if one.device == visit.device]
        payloads = [record.payload for record in self._records(visit.device)]
        if visit.will in payloads and not visit.may_be_late:
            overtakers = set(later).intersection(payloads[: payloads.index(visit.will)])
            assert not overtakers, f"stale will: {visit.will} has followed {overtakers}"

    def _check_identical(self):
        payloads = [record.payload for record in self._records(STUBBORN)]
        count = payloads.count(b"offline")
        assert count <= self._most_identical, f"false will: {count} identical ones instead of {self._most_identical}"
        visit = self._open.get(STUBBORN)
        if visit and not any(one.may_be_late for one in self._stubborn_visits()):
            is_stale = any(one.moment > visit.changed_at for one in self._records(STUBBORN, b"offline"))
            assert not is_stale, f"stale will: it has followed the CONNECT of {visit.connection.name}"

    def _stubborn_visits(self):
        return [one for one in self._visits if one.device == STUBBORN]

    def on_balance(self):
        for visit in self._visits:
            if visit.device != STUBBORN:
                self._check_count(visit, is_final=True)
        for last in self._stubborn_visits()[-1:]:
            payloads = [record.payload for record in self._records(STUBBORN)]
            assert last.counts != {1} or payloads[-1:] == [b"offline"], f"lost will: the last status is {payloads[-1:]}"
        if self._site.harness.settings.stores_connections:
            self._check_events()

    def _check_events(self):
        """Each client's events alternate, and a device's last event says whether it is connected."""
        by_topic = self._site.records.by_topic
        connected = {visit.connection.name for visit in self._open.values()}
        devices = {visit.connection.name for visit in self._visits}
        for name in devices | {
            topic.removeprefix(layout.EVENTS) for topic in by_topic if topic.startswith(layout.EVENTS)
        }:
            states = [json.loads(one.payload)["online"] for one in by_topic[layout.EVENTS + name] if not one.is_lost]
            assert states == ([True, False] * len(states))[: len(states)], (
                f"events don't alternate: {name} has {states}"
            )
            if name in devices:
                assert (states[-1:] == [True]) == (name in connected), f"wrong last event: {name} has {states}"
