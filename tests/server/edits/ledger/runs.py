"""Seeded edits to a site whose logs are full, and whose readers all have backlogs. A failure names its rule:

    stored    Without --allow-trim, every stored message and every reading of a history survives.
    backlog   In the end, each session, device, group, bridge and sink gets all that the operator hasn't given up.
    barred    No withdrawn command arrives, no skipped message, and nothing at the target of a removed bridge or sink.
              A rename repeats no finished message.
    told      A refusal, or a health problem after a start, names each loss and the command that accepts it.
    refused   A refused reload changes nothing.
    advice    That command works as it is printed.
    effect    Afterwards the edit is in force, its limits delete, and no problem is left.
    hold      A hold blocks no harmless edit, and taking an edit back needs no consent.
    needless  No advice names a sink that has nothing to lose or repeat, and no sink waits for one with another target.
    unnamed   A log without an entry keeps its last limits.
    starts    After any edit and a kill, the broker starts by itself and accepts messages.

`book.Excuse` lists the exceptions. The test sees only commands, the HTTP API, MQTT clients and the targets.
"""

import random
import tempfile
import traceback
from contextlib import ExitStack
from pathlib import Path

from tests.harness import raw_client
from tests.server.edits.ledger import seeks
from tests.server.edits.ledger.audit import Audit
from tests.server.edits.ledger.book import DEVICES, LIMIT_KEYS, Book
from tests.server.edits.ledger.changes import Editor
from tests.server.edits.ledger.layout import DAY_S, EDITED_LEVELS, LOW_MAX_BYTES, MAILBOX, SINK_KINDS, Layout
from tests.server.edits.ledger.rounds import Round
from tests.server.edits.ledger.site import Site, expect
from tests.server.edits.ledger.targets import DOWN, UP, Targets
from tests.server.edits.ledger.traffic import Traffic

_KEEPING_UP_MS = 5000  # a connected reader that is less far behind may be removed without consent
_HOUR_S = 3600


def is_cluster_seed(seed):
    return seed % 6 == 5


def failure_of(seed):
    """Run a seed. Return the broken rule and the steps that led there, or "" if the seed passes."""
    trace = []
    try:
        with Run(seed, trace) as run:
            run.play()
    except AssertionError as error:
        return "\n  ".join([str(error), *trace])
    except Exception:  # noqa: BLE001  the report has the traceback
        return "\n  ".join([traceback.format_exc(), *trace])
    return ""


class Run(ExitStack):
    def __init__(self, seed, trace):
        super().__init__()
        self.rng = rng = random.Random(seed)
        is_cluster = is_cluster_seed(seed)
        root = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="ledger-")))
        self.callback(raw_client.close_all)
        self.targets = self.enter_context(Targets(root))
        self.site = self.enter_context(Site(root, trace, is_cluster=is_cluster))
        self.book = Book(trace, is_cluster=is_cluster)
        self.traffic = Traffic(rng, self.site, self.book)
        self.audit = Audit(self.site, self.book, self.traffic, self.targets)
        # A Parquet sink writes once an hour, and only a single broker's clock can be skipped.
        kinds = [kind for kind in SINK_KINDS if kind != "parquet" or (not is_cluster and rng.random() < 0.3)]
        self.layout = Layout.first(rng.sample(kinds, 2), rng.choice((["workers"], ["workers", "checkers"])))
        self._has_bulk = not is_cluster and rng.random() < 0.25
        self.editor = Editor(rng, self.layout, is_cluster=is_cluster, has_bulk=self._has_bulk)
        self.used_names = set()  # of all readers that have run
        self.used_roles = set()  # likewise; each has a target of its own

    def play(self):
        self.prepare()
        for _ in range(self.rng.choice((1, 2) if self.site.is_cluster else (2, 2, 3))):
            self._pause_unpacking()
            if self.layout.idle_sink:  # its position then stays behind
                self.site.must(self.site.first, "sink", "pause", self.layout.idle_sink)
            self.fill(has_mailbox=self.layout.has_mailbox)
            if self.layout.readers and self.rng.random() < 0.3:
                self.audit.check_stored()  # this also notes the broker's time of each message
                seeks.seek(self)
                self.fill(has_mailbox=False)
                self._fall_behind()
            Round(self).play()
        self.drain()
        expect(not self.site.failed_tasks(), "the broker has logged a traceback", *self.site.first.stderr[-40:])

    def _fall_behind(self):
        """Wait until new messages are a backlog. After a seek, a sink may not have noticed that its target is down."""
        behind_ms = self.site.now_ms() + _KEEPING_UP_MS
        self.site.wait_until_gone(lambda: self.site.now_ms() <= behind_ms, "the clock stands still")

    def complete(self, layout):
        """Note that a layout is in force."""
        self.book.apply_limits(self.site.now_ms())
        self.layout = layout
        for log, entry in layout.logs.items():
            self.book.limits[log] = {key: entry[key] for key in LIMIT_KEYS if key in entry}
        for log in self.book.limits.keys() - layout.logs.keys():
            self.book.limits[log].pop("history", None)  # a history without an entry doesn't expire
        self.book.max_bytes = layout.max_bytes
        self.used_names |= {reader.full_name for reader in layout.readers.values()}
        self.used_roles |= layout.readers.keys()

    def _readers(self, *, are_groups):
        return {role: one for role, one in self.layout.readers.items() if (one.kind == "group") == are_groups}

    def prepare(self):
        """Give the site a past: readings without their messages, overdue jobs, finished messages, and dead letters."""
        site, readers = self.site, self.layout.readers.items()
        site.trace.append(f"{len(site.nodes)} node(s) with {', '.join(one.full_name for _, one in readers)}")
        site.write(self.layout.config(self.targets))
        for node in site.nodes:
            node.start_with()
        self.complete(self.layout)
        self.traffic.begin_sessions()
        has_old_jobs = not site.is_cluster and self.rng.random() < 0.3
        self._outlive_messages(["meter", "jobs"] if has_old_jobs else ["meter"])
        finished = self.traffic.fill(["plant"], 4, 100, readers, has_poison=True)
        self._finish_forwarding(finished)
        finished = self.traffic.fill(["jobs"], 3, 100, readers)
        for role, group in {} if has_old_jobs else self._readers(are_groups=True).items():
            self.traffic.work(role, group)
            self.book.bar(role, self.book.matching(group.topic_filter, finished), "it has finished")
        self.targets.switch(DOWN)
        self._pause_unpacking()
        self.traffic.fill(EDITED_LEVELS, 18, 8000, readers)
        if self._has_bulk:
            self.traffic.fill(["camera"], 32, LOW_MAX_BYTES // 20)
        self.traffic.send_commands()
        behind_ms = site.now_ms() + _KEEPING_UP_MS
        self.audit.wait_for_retention()  # by then, the messages are in segments
        site.skip(3 * DAY_S)
        self.audit.wait_for_retention()
        site.wait_until_gone(lambda: site.now_ms() <= behind_ms, "the clock stands still")

    def _outlive_messages(self, levels):
        site, book = self.site, self.book
        site.trace.append(f"the oldest messages of {' and '.join(levels)} outlive the built-in retention")
        numbers = set(self.traffic.fill(levels, 9, 8000, self.layout.readers.items()))
        self.traffic.wake_session()  # the built-in retention keeps what a reader waits for, such as the jobs
        if site.is_cluster:
            site.must(site.first, "retention", "trim", "meter1", "--before", "latest", "--apply")
            book.stored -= numbers
            return
        self.audit.wait_for_retention()
        site.skip(8 * DAY_S)
        site.wait_until_gone(lambda: self.audit.stored_in(["meter1"]), "effect: the built-in retention deletes nothing")
        site.wait_until_gone(lambda: self.site.first.get("logs/meter1")["history_bytes"] < 1000, "no history")
        site.skip(40 * DAY_S)
        self.audit.wait_for_retention()

    def _finish_forwarding(self, numbers):
        """Wait until the bridge and the sinks have sent some messages, or have made dead letters of them."""
        site, book, forwarders = self.site, self.book, self._readers(are_groups=False)
        refusing = {one.name for one in forwarders.values() if one.kind in ("bridge", "http", "influxdb")}

        def unfinished():
            states = site.first.started_forwarders()
            busy = [one for one in states if one["lag_records"] or one["set_aside"] != (one["bridge"] in refusing)]
            return busy or len(states) <= len(forwarders) or self.targets.unfinished_files()

        site.skip(2 * _HOUR_S)  # the period of a Parquet sink
        site.wait_until_gone(unfinished, "the first messages aren't forwarded", step_s=1)
        self.audit.note_arrivals()
        for role, reader in forwarders.items():
            dead = {one for one in numbers if book.messages[one].is_poison and reader.name in refusing}
            expect(book.owed[role] == dead, f"backlog: {role} lacks the first messages", book.owed[role])
            book.bar(role, set(numbers) - dead, "it has finished")

    def _pause_unpacking(self):
        """The target of an `unpack` sink is the broker itself, so only a pause gives that sink a backlog."""
        if sink := self.layout.readers.get("unpack"):
            self.site.must(self.site.first, "sink", "pause", sink.name)

    def fill(self, *, has_mailbox):
        self.site.trace.append("publish")
        self.traffic.fill(EDITED_LEVELS, 3, 100, self.layout.readers.items())
        if has_mailbox:
            self.traffic.send_commands()
        self.site.skip(2 * _HOUR_S)  # longer than the low retention times

    def drain(self):
        """Bring all readers back, and check that each gets what it is owed."""
        site, book, forwarders = self.site, self.book, self._readers(are_groups=False)
        self.fill(has_mailbox=False)
        book.apply_limits(site.now_ms())
        site.trace.append("all readers return")
        for role in book.owed.keys() & {"bridge", *SINK_KINDS} - forwarders.keys():
            book.bar(role, book.messages, "is for a removed bridge or sink")
        self.targets.switch(UP)
        for reader in forwarders.values():
            if reader.noun == "sink":  # the paused `unpack` sink may have been renamed to any other
                site.must(site.first, "sink", "resume", reader.name)
            site.must(site.first, reader.noun, "retry", reader.name)
        self.traffic.wake_session()
        for role, group in self._readers(are_groups=True).items():
            self.traffic.work(role, group)
        self._deliver_commands()

        def unfinished():
            states = {one["bridge"]: one for one in site.first.started_forwarders()}
            counts = {
                name: [one[key] for key in ("lag_records", "waiting", "set_aside")] for name, one in states.items()
            }
            busy = [(one.name, states.get(one.name)) for one in forwarders.values() if any(counts.get(one.name, [1]))]
            return busy or self.targets.unfinished_files()

        step_s = 120 if "parquet" in forwarders else 5  # a file is written once its hour is over
        site.wait_until_gone(unfinished, "backlog: a bridge or sink keeps messages", step_s=step_s)
        self.audit.note_arrivals()
        for role in forwarders:
            book.check_delivered(role)

    def _deliver_commands(self):
        self.traffic.wake_devices()
        if not self.layout.has_mailbox:
            self.site.trace.append("EDIT add `mailbox` again")
            self.layout.entries["commands"]["mailbox"] = MAILBOX
            self.site.write(self.layout.config(self.targets))
            for node in self.site.nodes:
                self.site.must(node, "reload")
            self.traffic.wake_devices()
        self.book.check_delivered(DEVICES)
