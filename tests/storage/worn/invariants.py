"""The checks that several actions share. ../README.md states the five invariants."""

from highway.storage import CORRUPTION

from .faults import CABLES, OWNERS
from .ledger import number_of

RECORD_BYTES = 1500  # of log `a`
LIMIT_BYTES = 72_000


class BrokenError(Exception):
    """An invariant is broken. The text begins with its name."""


def require(condition, invariant, text):
    if not condition:
        raise BrokenError(f"{invariant}: {text}")


def check_refusal(damage, error, command):
    """Check that a command may fail, and that its error names the bad file."""
    kind = damage.kind
    name = "/journal" if "journal" in kind.name else damage.path.name  # a recycled journal file has a new name
    require(name in str(error), "advice", f"the {command} doesn't name the file: {error}")
    may_fail = kind.stops_start or damage.fault in (*CABLES, *OWNERS) or (damage.passes and command != "start")
    is_awaited = damage.fault == "unmounted"
    require(may_fail or is_awaited or command == "erasure", "working", f"the {command} fails: {error}")


def kept_bytes(site):
    """Return the size of the acknowledged records of log `a` that retention has not passed."""
    start = site.harness.log("a").log_start_offset
    return RECORD_BYTES * sum(offset >= start for offset in site.ledger.records["a"])


def check_contents(site, *, is_exact):
    """Compare a running broker with the ledger; return whether anything is lost. With `is_exact`, nothing may be."""
    start = site.harness.log("a").log_start_offset
    passed = {payload for offset, payload in site.ledger.records["a"].items() if offset < start}
    # The files may also have records whose acknowledgement the ledger lacks.
    stored = sum(
        len(site.fs.content(segment.path))
        for segment in site.harness.log("a").writer.segments
        if passed and site.fs.exists(segment.path)
    )
    is_needed = max(kept_bytes(site), stored) > LIMIT_BYTES * 0.6 or passed <= site.ledger.deletable
    require(is_needed, "working", "retention deletes too much")
    losses = [_check_records(site, name, is_exact=is_exact) for name in site.ledger.records]
    return _check_puts(site, is_exact=is_exact) or any(losses)


def _check_records(site, name, *, is_exact):
    records, damage, log = site.ledger.records[name], site.damage, site.harness.log(name)
    found, has_failed = site.read(name)
    require(all(records.get(offset, got) == got for offset, got in found.items()), "bounded", "a wrong record")
    start = log.log_start_offset if name == "a" else 0
    absent = {offset for offset in records.keys() - found.keys() if offset >= start}
    lost = sorted(offset for offset in absent if records[offset] not in site.ledger.deletable)
    if is_exact:
        require(not lost, "passing", f"log {name} has lost the offsets {lost}")
        require(all(gap.reason != CORRUPTION for gap in log.gaps), "passing", f"log {name} keeps a gap")
    for offset in lost:
        invariant = "advice" if records[offset][:8] in damage.returned else "bounded"
        require(
            damage.may_lose(records[offset]), invariant, f"log {name} lacks offset {offset}, which exists elsewhere"
        )
        is_in_gap = any(gap.from_offset <= offset < gap.to_offset and gap.may_be_loss for gap in log.gaps)
        require(is_in_gap or has_failed, "told", f"log {name} has lost offset {offset} without a gap")
    return bool(lost)


def _check_puts(site, *, is_exact):
    meta, damage = site.harness.storage.meta, site.damage
    # A newer value is right too: it was stored, but its acknowledgement failed.
    lost = {key: value for key, value in site.ledger.keys.items() if (meta.get(key) or b"") < value}
    for key, value in lost.items():
        require(not is_exact, "passing", "a put is lost")
        may_lose = damage.kind.has_puts and damage.may_lose(value)
        require(may_lose, "bounded", f"put {number_of(value)} is lost, although it has a copy")
        is_told = any(state.unknown or key in state.keys for state in site.lost_states)
        require(is_told, "told", f"put {number_of(value)} is lost without a report")
    return bool(lost)
