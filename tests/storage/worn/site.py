"""A broker's storage with two logs, its publishers and readers, and a service manager that restarts it."""

from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

from highway.errors import OffsetNotFoundError, StorageError
from highway.server.health import broker_faults
from highway.storage import Durability, LogSettings, RecordBatch
from highway.storage.checking.empty_folders import require_disks
from highway.storage.disk.layout import read_uuid
from tests.storage.harness import DIRECTORY, SMALL, StorageHarness

from . import advice
from .faults import OWNERS
from .invariants import LIMIT_BYTES, RECORD_BYTES, check_refusal, require
from .kinds import LAYOUT
from .ledger import topic_of

ROUND_S = 10
SETTINGS = replace(SMALL, reaper_interval_ms=ROUND_S * 1000, scrub_rate=0, checkpoint_interval_ms=60_000)
_SMALL_LOG = {"retention_ms": None, "segment_bytes": 9000, "flush_bytes": 2000, "compression": "none"}
LOG_A = LogSettings("a", Durability.SAFE, retention_bytes=LIMIT_BYTES, **_SMALL_LOG)
LOG_B = LogSettings("b", Durability.BALANCED, **_SMALL_LOG)
_POSITIONS = {"a": b"position", "b": b"position-b"}  # the keys of subscribers which have read all of a log


class Site:
    def __init__(self, filesystem, clock, ledger, rng, settings=SETTINGS, directory=DIRECTORY):
        self.harness = StorageHarness(filesystem, settings, clock, directory)
        self.harness.configured = [LOG_A, LOG_B]
        self.ledger = ledger
        self.rng = rng
        self.is_running = False
        self.has_backup = True  # whether the operator has a backup of FORMAT at hand
        self.uuid = ""  # of the directory, before the fault
        self.damage = None
        self.lost_states = []  # all that the operator has been told of lost puts

    @property
    def fs(self):
        return self.harness.filesystem

    def open_storage(self):
        """Open the storage as the server does. Raises StorageError."""
        if self.harness.directory == DIRECTORY and self.damage is not None and self.damage.fault == "unmounted":
            require_disks(LAYOUT, self.fs, [self.damage.path])  # the server has this path from LAST_RUN
        return self.harness.open()

    def open(self):
        """Start the broker. Raises StorageError."""
        storage = self.open_storage()
        if self.harness.directory == DIRECTORY:
            read_uuid(self.fs, LAYOUT)  # for the client ids of bridges
        storage.exchange_hints(lambda: {"a": b"backlogs"})
        self.lost_states.append(storage.report.lost_state)
        self.is_running = True
        for name, key in _POSITIONS.items():
            is_ahead = storage.logs[name].log_end_offset >= int(storage.meta.get(key) or 0)
            require(is_ahead, "told", "new records get offsets that a reader has passed")

    def start(self):
        """Start the broker unless it runs, and follow the advice of each refusal."""
        for _ in range(3):
            if self.is_running:
                return
            try:
                self.open()
            except StorageError as error:
                self.harness.kill()
                check_refusal(self.damage, error, "start")
                advice.follow(self, error)
        require(self.is_running, "advice", "three starts fail, although the advice was followed")

    def stop(self, *, clean=None):
        """Stop or kill the broker; by default, the seed chooses."""
        if self.is_running and (self.rng.random() < 0.5 if clean is None else clean):
            self.harness.close()
        self.harness.kill()
        self.is_running = False
        if (damage := self.damage) is not None:
            marks = damage.later_marks
            damage.later_marks = range(marks.start, min(marks.stop, self.ledger.count + 1))

    def reload(self, settings):
        self.harness.configured = [settings, LOG_B]
        self.harness.storage.change_logs([settings])

    def publish(self, commits):
        for _ in range(commits):
            self.start()
            self._commit()
            self._restart_after_exit()

    def _commit(self):
        """Store three records and a put, and note those that are acknowledged."""
        harness, ledger = self.harness, self.ledger
        sent = []
        for name in ("a", "a", "b"):
            payload = ledger.next_mark().ljust(RECORD_BYTES if name == "a" else 200, b".")
            try:
                sent.append((name, harness.append(name, payload, topic=topic_of(payload)), payload))
                if name == "a":
                    ledger.newest[topic_of(payload)] = payload
            except StorageError as error:
                may_refuse = name == "a" or self.damage.kind.has_both_logs or harness.storage.fault
                require(may_refuse, "working", f"the other log refuses: {error}")
        key, value = b"key/%d" % (ledger.count % 7), ledger.next_mark()
        with suppress(StorageError):
            harness.storage.put([(key, value), self.position_put("a")])
            if harness.reached(Durability.SAFE) == [None]:
                ledger.keys[key] = value
                for name, offset, payload in sent:
                    require(offset not in ledger.records[name], "told", f"offset {offset} of log {name} is used again")
                    ledger.records[name][offset] = payload

    def position_put(self, name):
        return _POSITIONS[name], b"%d" % self.harness.log(name).log_end_offset

    def wait(self, rounds):
        """Let some rounds of retention pass, each with its maintenance and scrub."""
        for _ in range(rounds):
            self.start()
            storage = self.harness.storage
            self.harness.advance(ROUND_S, step=ROUND_S)
            while storage.maintainer.running or storage.scrubber.running:
                self.harness.advance(0.05)
            self._restart_after_exit()

    def _restart_after_exit(self):
        if (fault := self.harness.storage.fault) is not None:
            require(self.damage.kind.stops_broker, "working", f"the broker exits: {fault}")
            self.stop(clean=False)
            if self.damage.fault in OWNERS:  # no restart cures that
                advice.follow(self, fault)
            self.start()

    def read(self, name):
        """Return the readable records of a log by offset, and whether a read has failed."""
        log, found, has_failed = self.harness.log(name), {}, False
        for offset in self.ledger.records[name]:
            if offset not in found and log.log_start_offset <= offset < log.high_watermark:
                batch = self.harness.load(name, offset)
                if isinstance(batch, RecordBatch):
                    found.update((record[0], record[5]) for record in batch.records())
                elif not isinstance(batch, OffsetNotFoundError):
                    has_failed = True
        return found, has_failed

    def problems(self):
        """Return the texts that `highway status` shows about the logs."""
        storage = self.harness.storage
        core = SimpleNamespace(storage=storage, time=storage.time, tasks=storage.tasks)
        return [finding.text for finding in broker_faults.findings(core) if finding.log]

    def revive_logs(self):
        """Follow the advice of the stopped logs."""
        for name in ("a", "b") * 2:
            if (fault := self.harness.log(name).fault) is not None:
                advice.follow(self, fault)
                self.wait(2)
                self.publish(1)
        for log in self.harness.storage.logs.values():
            require(log.fault is None, "advice", f"it stays so: {log.fault}")
