"""Devices with a Last Will, and their connection events.

A will is published if, and only if, its connection ends without DISCONNECT, and before the device's later messages. A
reconnect under the same id cancels a will that still waits: for its delay, for `will_grace`, or for disk space. In the last
two cases, so does a connection with an identical will. The expiry of a session ends a delay, but not `will_grace`.
"""

import json
import math
from dataclasses import dataclass

from tests.broker.model.site import layout
from tests.broker.model.site.connection import Connection
from tests.harness import packets5

ONLINE_ID = 63_000
CLOCK_MS = 10  # each start puts commit times a millisecond ahead of the clock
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
    delay_s: int
    expiry_s: int  # of its session
    first_line: int = 0  # of the broker's log
    due_ms: float = 0  # the will isn't published before this time
    counts: frozenset = frozenset([0])  # how often the will may be published in the end
    is_open: bool = True
    may_follow_new_ids: bool = False  # "In a cluster, give devices fixed client ids"

    @property
    def delay_ms(self):
        return 1000 * min(self.delay_s, self.expiry_s or math.inf)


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

    def device_connects(self, device, keeps_id, delay_s=0, qos=1, expiry_s=0):
        """The earlier connection is taken over if the device keeps its id, and is otherwise lost.

        With `expiry_s`, the device resumes its session. Without, it starts clean.
        """
        site, number = self._site, len(self._visits)
        is_stubborn = device == STUBBORN
        name = device if keeps_id and not is_stubborn else f"{device}-{number}"
        older = self._open.get(device)
        if older and older.connection.name != name:
            self.device_leaves(device, "lost")
        will = b"offline" if is_stubborn else b"offline %d" % number
        delay_s, expiry_s = (0, 0) if is_stubborn else (delay_s, expiry_s)
        options = {"will_properties": {"will_delay_interval": delay_s} if delay_s else {}}
        options |= {"clean_start": False, "session_expiry_interval": expiry_s} if expiry_s else {}
        began_ms, earlier = site.now_ms, [one for one in self._visits if one.connection.name == name]
        connection = site.connect(name, will=(f"status/{device}", will, 1, False), **options)
        if connection.connack[1]:
            assert expiry_s, f"refused: {name}"
            assert site.is_at_max_sessions, f"refused: {name}"
            return
        if older := self._open.get(device):
            self._ended(older, began_ms if older.expiry_s else -math.inf, is_orderly=False)
        for visit in earlier:
            if visit.expiry_s and not expiry_s:  # a clean start ends the session
                visit.due_ms = min(visit.due_ms, began_ms)
            if not self._records(device, visit.will):
                # A will that a node has accepted may still wait there for space.
                visit.counts = (visit.counts if site.may_wait_for_space else frozenset()) | {0}
                visit.changed_at = site.moment()
        visit = Visit(device, connection, will, b"online %d" % number, bool(delay_s), site.moment(), delay_s, expiry_s)
        self._open[device], visit.first_line = visit, site.line_count
        self._visits.append(visit)
        connection.send(packets5.publish(f"status/{device}", visit.online, qos=qos, packet_id=ONLINE_ID))
        connection.read()
        self._notice_closes()

    def device_leaves(self, device, how):
        """For `how`, see `Connection.close`."""
        self._notice_closes()
        if visit := self._open.get(device):
            left_ms = self._site.now_ms
            visit.connection.close(how)
            self._ended(visit, left_ms, is_orderly=how == "disconnect")

    def _notice_closes(self):
        """The broker closes a connection if it can't store a QoS 0 message."""
        for visit in [one for one in self._open.values() if not one.connection.is_open]:
            assert not self._site.is_writable, f"disconnected: {visit.connection.name}"
            self._ended(visit, -math.inf, is_orderly=False)

    def _ended(self, visit, earliest_ms, *, is_orderly):
        site = self._site
        del self._open[visit.device]
        visit.due_ms, visit.may_follow_new_ids = earliest_ms + visit.delay_ms, site.may_wait_for_space
        visit.is_open, visit.changed_at, visit.counts = False, site.moment(), frozenset([int(not is_orderly)])
        if visit.device == STUBBORN and not is_orderly:
            visit.may_be_late |= visit.may_follow_new_ids
            is_waiting = site.harness.has_fault and not site.keeps_refused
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
            visit.due_ms = self._site.now_ms + (visit.delay_ms or self._site.harness.settings.will_grace_ms)
            self._most_identical += visit.device == STUBBORN
        self._open, self._waiting = {}, False

    def on_started(self, has_crashed):
        for visit in self._visits:
            if has_crashed and not self._site.is_synced(visit.changed_at):  # see "Delivery and order" in the README
                visit.counts, visit.may_be_late, visit.due_ms = frozenset([0, 1]), True, 0
                self._most_identical += visit.device == STUBBORN
            elif has_crashed and not self._records(visit.device, visit.will):
                visit.may_be_late = True

    # Checks.

    def on_check(self):
        self._notice_closes()
        self._waiting &= self._site.harness.has_fault
        for visit in self._visits:
            if visit.device != STUBBORN:
                self._check_count(visit, is_final=False)
                self._check_order(visit)
                self._check_time(visit)
        self._check_identical()

    def _check_count(self, visit, *, is_final):
        count = len(self._records(visit.device, visit.will))
        assert count <= max(visit.counts), f"false will: {visit.will} was published {count} times"
        assert count >= min(visit.counts) or not is_final, f"lost will: {visit.will}"

    def _check_time(self, visit):
        for record in self._records(visit.device, visit.will):
            early_ms = visit.due_ms - record.stored_ms
            assert early_ms <= CLOCK_MS or self._has_met_max_sessions(visit), (
                f"early will: {visit.will} was published {early_ms} ms before it was due"
            )

    def _has_met_max_sessions(self, visit):
        """That limit can end a session, or the delay of a will without one."""
        lines = self._site.lines_with("max_sessions", visit.first_line)
        return any(getattr(line, "about", {}).get("client") == visit.connection.name for line in lines)

    def _check_order(self, visit):
        later = [one for one in self._visits[self._visits.index(visit) + 1 :] if one.device == visit.device]
        later = [
            one.online for one in later if one.connection.name == visit.connection.name or not visit.may_follow_new_ids
        ]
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
        others = {topic.removeprefix(layout.EVENTS) for topic in by_topic if topic.startswith(layout.EVENTS)}
        for name in (devices | others) - self._site.overtaking_clients:  # see "A full store" in the engine's README
            states = [json.loads(one.payload)["online"] for one in by_topic[layout.EVENTS + name] if not one.is_lost]
            assert states == ([True, False] * len(states))[: len(states)], (
                f"events don't alternate: {name} has {states}"
            )
            if name in devices:
                assert (states[-1:] == [True]) == (name in connected), f"wrong last event: {name} has {states}"
