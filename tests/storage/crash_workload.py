"""A random workload, crashes during it, and a ledger of what has to survive them."""

import random
from dataclasses import dataclass, field, replace

from highway.storage import Durability, LogSettings
from tests.harness.depth import scaled
from tests.storage.harness import StorageHarness
from tests.storage.simulated_filesystem import Crash

STATES = scaled(150)
LOGS = [
    LogSettings("fast", Durability.FAST, segment_bytes=1500, flush_bytes=700, retention_bytes=6000),
    LogSettings("balanced", Durability.BALANCED, segment_bytes=1500, flush_bytes=700),
    LogSettings("safe", Durability.SAFE, segment_bytes=1500, flush_bytes=700),
    LogSettings("quiet", Durability.SAFE),
    LogSettings("latest", Durability.SAFE, segment_bytes=700, flush_bytes=300, cleanup="compact", retention_ms=None),
]
MODES = list(Crash)


@dataclass
class LogLedger:
    """What is known about one log."""

    sent: dict[int, bytes] = field(default_factory=dict)
    visible: int = 0  # the highest high watermark that a reader saw
    start: int = 0  # log start
    durable: int = 0  # a power cut must not lose records below this offset
    written: int = 0  # a kill must not lose records below this offset


@dataclass
class Ledger:
    """What is known about the storage."""

    logs: dict[str, LogLedger] = field(default_factory=lambda: {log.name: LogLedger() for log in LOGS})
    keys: dict[bytes, bytes] = field(default_factory=dict)  # acknowledged as SAFE
    with_key: dict[bytes, tuple[str, int]] = field(default_factory=dict)  # key -> record in the same frame

    def copy(self):
        logs = {name: replace(known, sent=dict(known.sent)) for name, known in self.logs.items()}
        return Ledger(logs, dict(self.keys), dict(self.with_key))


class Workload:
    """Appends records, puts keys, advances the clock and runs retention. It records all of this in the ledger."""

    def __init__(self, harness, seed):
        self.harness = harness
        self.rng = random.Random(seed)
        self.ledger = Ledger()
        self.number = 0

    def append(self, name, count=None, durability=Durability.FAST, key=None):
        payloads = []
        topic = b"t/%d" % self.rng.randint(0, 3)
        for _ in range(count or self.rng.randint(1, 8)):
            self.number += 1
            payloads.append(b"%d:%s:%s" % (self.number, topic, self.rng.randbytes(self.rng.choice((0, 5, 60)))))
        puts = [] if key is None else [(key, b"%d" % self.number)]
        log = self.ledger.logs[name]
        # Record the payloads first, because a crash may happen within `append`.
        base = self.harness.log(name).log_end_offset
        log.sent.update(enumerate(payloads, base))
        assert self.harness.append(name, *payloads, topic=topic, durability=durability, puts=puts) == base
        if key is not None:
            self.ledger.with_key[key] = (name, base)
        self.look()
        return base

    def look(self):
        """Record what readers may have seen and what is durable now."""
        for name, log in self.ledger.logs.items():
            real = self.harness.log(name)
            log.visible = max(log.visible, real.high_watermark)
            log.start = max(log.start, real.log_start_offset)
            log.durable = max(log.durable, real.recovery_point)
            if name != "fast":
                log.written = max(log.written, real.high_watermark)

    def append_during_sync(self, path):
        """As the hook `during_sync`: often let messages arrive during a sync of the journal."""
        while path.parent.name == "journal" and self.rng.random() < 0.5:
            self.append(self.rng.choice(("fast", "balanced", "balanced", "safe")))
            self.harness.storage._journal.write_during_sync()
            self.look()

    def step(self):
        rng = self.rng
        action = rng.random()
        if action < 0.66:
            name = rng.choices([log.name for log in LOGS], [5, 5, 5, 1, 5])[0]
            raised = Durability.SAFE if rng.random() < 0.1 else Durability.FAST
            key = b"q%d" % self.number if rng.random() < 0.2 else None
            self.append(name, durability=raised, key=key)
        elif action < 0.74:
            key, value = b"k%d" % rng.randint(0, 5), b"%d" % self.number
            self.ledger.keys.pop(key, None)  # until the acknowledgement, a crash may leave either value
            self.harness.storage.put([(key, value)], Durability.SAFE)

            def acknowledged(error):
                assert error is None
                self.ledger.keys[key] = value

            self.harness.storage.after(Durability.SAFE, acknowledged)
        elif action < 0.9:
            self.harness.advance(rng.choice((0.05, 0.15, 1.1, 5.0)), step=0.5)
        elif action < 0.93:
            self.harness.storage.reap()
        else:
            self.harness.storage.maintainer.begin_round()
            self.harness.advance(0.5, step=0.1)
        if rng.random() < 0.7:
            self.harness.settle()
        self.look()


def compacted(known, found):
    """Return the offsets whose records a newer record of their topic may have replaced."""
    newest = {payload.split(b":")[1]: offset for offset, payload in sorted(found.items())}
    return {offset for offset, payload in known.sent.items() if offset < newest.get(payload.split(b":")[1], -1)}


def check(harness, ledger, *, killed, label):
    """Compare the storage after a crash with the ledger, and return the contents of each log."""
    assert not harness.storage.report.damaged, f"{label}: reported as damage: {harness.storage.report.damaged}"
    contents = {name: harness.contents(name) for name in ledger.logs}
    for name, known in ledger.logs.items():
        log = harness.log(name)
        found = contents[name]
        for offset, payload in found.items():
            assert known.sent.get(offset) == payload, f"{label}: {name} {offset} is not what was sent"
        promised = known.written if killed else 0
        promised = max(promised, known.durable)
        if name in ("safe", "quiet", "latest"):
            promised = max(promised, known.visible)
        replaced = compacted(known, found) if name == "latest" else set()
        missing = [
            offset
            for offset in known.sent
            if log.log_start_offset <= offset < promised and offset not in found and offset not in replaced
        ]
        assert not missing, f"{label}: {name} lost {missing[:5]}, but everything below {promised} must be durable"
        assert log.log_start_offset <= max(known.start, 0) or not found or min(found) >= log.log_start_offset
        unreported = harness.unreported_offsets(name, found) - replaced
        assert not unreported, f"{label}: {name} lacks offsets that no gap reports: {sorted(unreported)[:5]}"
        seen_and_gone = [offset for offset in known.sent if offset < known.visible and offset >= log.log_end_offset]
        assert not seen_and_gone, f"{label}: {name} would reuse offset {seen_and_gone[0]}"
    for key, value in ledger.keys.items():
        assert harness.storage.meta.get(key) == value, f"{label}: the acknowledged key {key!r} is lost"
    for key, (name, offset) in ledger.with_key.items():
        if offset in contents[name]:
            assert harness.storage.meta.get(key) is not None, f"{label}: {key!r} is lost, but not its record"
    return contents


def go_on(harness, ledger, *, killed, label):
    """Check that the storage works after a crash, and that another start finds the same records."""
    before = check(harness, ledger, killed=killed, label=label)
    added = {}
    for name in ledger.logs:
        base = harness.append(name, b"after", durability=Durability.SAFE)
        assert base >= max(before[name], default=-1) + 1
        added[name] = base
    harness.settle()
    harness.kill()
    harness.reopen()
    assert not harness.storage.report.damaged, f"{label}, second start: {harness.storage.report.damaged}"
    for name, contents in before.items():
        start = harness.log(name).log_start_offset
        expected = {offset: payload for offset, payload in contents.items() if offset >= start}
        assert harness.contents(name) == {**expected, added[name]: b"after"}, (
            f"{label}: {name} changed at the second start"
        )


def crashes(seed, steps, states, *, overlaps=False):
    """Yield (label, file system, ledger, killed) for crashes at random operations of a workload."""
    harness = StorageHarness()
    rng = random.Random(seed)
    harness.open(LOGS)
    work = Workload(harness, seed)
    harness.filesystem.during_sync = work.append_during_sync if overlaps else None
    collected = []
    chance = [0.0]

    def hook(operation):
        if rng.random() >= chance[0]:
            return
        work.look()  # readers may have seen the result of the previous operation
        label = f"seed {seed}, before operation {operation.index} ({operation.kind} {operation.path.name})"
        ledger = work.ledger.copy()
        if rng.random() < 0.2:
            collected.append((f"{label}, kill", harness.filesystem.kill(), ledger, True))
        else:
            mode = rng.choice(MODES)
            collected.append((f"{label}, {mode.name}", harness.filesystem.crash(mode, rng), ledger, False))

    harness.filesystem.on_operation = hook
    chance[0] = min(1.0, states / (steps * 2.2))
    for _ in range(steps):
        work.step()
        while collected:
            yield collected.pop()


def open_crashed(filesystem, clock_from):
    harness = StorageHarness(filesystem)
    harness.clock.advance(clock_from)
    harness.configured = LOGS
    harness.reopen()
    return harness
