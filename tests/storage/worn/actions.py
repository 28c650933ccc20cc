"""What is done with the directory after the fault. An action may return a text that is a fault if anything is lost."""

import copy
from contextlib import nullcontext, suppress
from dataclasses import replace
from unittest.mock import patch

from highway.errors import StorageError
from highway.storage import LostState
from highway.storage.backup.backup import create_backup
from highway.storage.backup.restore import restore_backup
from highway.storage.checking import verification
from highway.storage.checking.offline_erasure import erase_records, erasing
from highway.storage.segment.segment import SEGMENT_SUFFIX, segment_path
from tests.storage.harness import DIRECTORY, ROOT
from tests.storage.simulated_filesystem import Crash, Failure, PowerCut

from . import advice
from .faults import CABLES
from .invariants import LIMIT_BYTES, BrokenError, check_contents, check_refusal, kept_bytes, require
from .kinds import LAYOUT, LOG_DIRECTORY
from .ledger import SHARED_TOPICS, topic_of
from .site import LOG_A, ROUND_S, SETTINGS, Site

_NEW_BACKUP = ROOT / "new-backup"
_RESTORED = ROOT / "restored"
_HOUR_S = 3600
SCRUBBING = replace(SETTINGS, scrub_rate=1 << 30, scrub_interval_ms=_HOUR_S * 1000)


def start(site):
    if site.is_running:
        site.publish(4)
        site.read("a")
        site.wait(2)
        site.stop()
    site.start()
    site.read("a")
    site.publish(3)
    site.wait(1)


def power_cut(site):
    """Cut the power at any operation of a start. The operator learns nothing of what this start has found."""
    site.stop()
    if site.damage.kind.name == "newest-journal" and not site.damage.passes and site.fs.exists(LAYOUT.synced):
        # Only SYNCED shows that the journal's last frames were acknowledged. The storage's README states this limit.
        site.fs.overwrite(LAYOUT.synced, site.fs.content(LAYOUT.synced))
    site.fs.fail(site.rng.randrange(1, 60), Failure.POWER_CUT)
    with suppress(PowerCut, StorageError):
        site.open_storage()
    site.harness.power_cut(site.rng.choice(list(Crash)), site.rng.random())


def retention(site):
    _exceed_limit(site)
    is_stopped = site.harness.log("a").fault is not None
    require(kept_bytes(site) < LIMIT_BYTES * 1.4 or is_stopped, "working", "retention has stopped")


def _exceed_limit(site):
    for _ in range(3):
        site.publish(8)
        site.harness.checkpoint()
        site.wait(1)


def reload(site, *, restarts=False):
    """Lower a limit, as `highway reload` does. Without `--allow-trim`, that must delete nothing, not even later."""
    site.start()
    site.harness.advance(2 * _HOUR_S, step=2 * _HOUR_S)
    site.publish(1)
    lower = site.rng.choice([replace(LOG_A, retention_bytes=20_000), replace(LOG_A, retention_ms=_HOUR_S * 1000)])
    answers = []
    site.harness.storage.plan_retention([lower], answers.append, only_new=True)
    site.harness.settle()
    if isinstance(answers[0], StorageError):
        is_of_segments = "segment" in site.damage.kind.name or site.damage.kind.is_directory
        require(is_of_segments, "working", f"the reload fails: {answers[0]}")
        return
    announced = answers[0]["a"].to_offset if answers[0] else 0
    site.reload(lower)
    if site.damage.passes:
        site.fs.end_wear()
    if restarts:
        site.stop(clean=True)
        announced = _end_of_missing(site, announced)
    site.wait(5)
    deleted = {payload for offset, payload in site.ledger.records["a"].items() if offset < announced}
    site.ledger.deletable |= deleted
    require(site.harness.log("a").log_start_offset <= announced, "told", "a reload deletes more than it has announced")
    site.reload(LOG_A)


def _end_of_missing(site, offset):
    """Skip the records of a missing segment. After a start, deleting the segment before it passes these offsets too."""
    damage = site.damage
    if offset and damage.fault == "missing" and damage.path == segment_path(LOG_DIRECTORY, offset):
        later = [int(path.stem) for path in site.fs.files(LOG_DIRECTORY) if path.suffix == SEGMENT_SUFFIX]
        return min((base for base in later if base > offset), default=offset)
    return offset


def stopped_reload(site):
    """Lower the limit of a log that the fault may have stopped, and then restart, as such a log's advice says."""
    site.publish(3)
    reload(site, restarts=True)


def compaction(site):
    site.start()
    records = site.ledger.records["a"]
    superseded = {offset: payload for offset, payload in records.items() if topic_of(payload) in SHARED_TOPICS}
    site.reload(replace(LOG_A, cleanup="compact", retention_bytes=None))
    site.publish(2)
    site.wait(1)  # a log that the fault has stopped tries again
    site.publish(7)
    site.wait(6)
    if site.harness.log("a").fault is None and site.damage.fault not in CABLES:
        left = [offset for offset in superseded.keys() & site.read("a")[0] if not site.damage.may_lose(records[offset])]
        require(not left, "working", f"compaction has left the offsets {left}")
    site.reload(LOG_A)
    site.wait(1)
    site.ledger.deletable |= set(records.values()) - set(site.ledger.newest.values())


def scrub(site):
    """A bad segment is still a problem two minutes after a scrub, and no longer after a scrub that could read it."""
    site.wait(1 + 120 // ROUND_S)
    damage = site.damage
    if "segment" in damage.kind.name and damage.fault not in CABLES and not site.problems():
        found, _ = site.read("a")
        require(found.keys() >= site.ledger.records["a"].keys(), "told", "no problem is shown after a scrub")
    site.read("a")
    unreadable = [text for text in site.problems() if text.startswith("Log a can't be read")]
    require(len(unreadable) <= 1, "told", f"a reader and the scrub each give a problem: {unreadable}")
    if damage.passes:
        site.fs.end_wear()
        site.revive_logs()
        site.harness.advance(_HOUR_S, step=_HOUR_S)
        site.wait(2)
        require(not site.problems(), "passing", f"a problem remains: {site.problems()}")


def backup(site):
    try:
        made = create_backup(DIRECTORY, _NEW_BACKUP, link=site.rng.random() < 0.5, filesystem=site.fs)
    except StorageError as error:
        check_refusal(site.damage, error, "backup")
        site.stop()
        advice.follow(site, error)
        return
    spare = Site(site.fs.kill(), copy.copy(site.harness.clock), site.ledger, site.rng, directory=_RESTORED)
    spare.damage = site.damage
    if site.damage.passes:
        spare.fs.end_wear()  # a hard link has the faults of its file
    try:
        restore_backup(_NEW_BACKUP, _RESTORED, filesystem=spare.fs)
        spare.open()
    except StorageError as error:
        raise BrokenError(f"told: the backup succeeds, and can't be restored: {error}") from None
    spare.lost_states = [LostState(unknown=bool(made.damaged))]
    is_renamed = site.uuid.encode() not in spare.fs.content(_RESTORED / LAYOUT.format.name)
    is_lost = check_contents(spare, is_exact=False) or is_renamed
    require(made.damaged or not is_lost, "told", "a backup that lacks data reports no damage")


class _CurrentDisk:
    """The current disk of a site. A restart replaces the object."""

    def __init__(self, site):
        self._site = site

    def __getattr__(self, name):
        return getattr(self._site.fs, name)


def verify(site, check_log=verification.check_log):
    try:
        with patch.object(verification, "check_log", check_log):
            found = verification.verify(DIRECTORY, filesystem=_CurrentDisk(site))
    except StorageError as error:
        check_refusal(site.damage, error, "verification")
        site.stop()
        advice.follow(site, error)
        return None
    damage = site.damage
    for log, first, end, _ in [lost for finding in found.damaged for lost in finding.lost]:
        named = [payload for offset, payload in site.ledger.records[log].items() if first <= offset < end]
        is_right = all(map(damage.may_lose, named)) and (not damage.passes or damage.fault == "unmounted")
        require(is_right, "told", f"the verification calls the offsets {first} to {end - 1} of log {log} lost")
    return None if found.damaged or damage.later_marks else "the verification has found no damage"


def slow_verify(site):
    """Verify beside a broker whose retention deletes segments before the command has read them."""
    check_log = verification.check_log

    def check_log_late(view, log, *arguments):
        if log.state.name == "a":
            _exceed_limit(site)
        check_log(view, log, *arguments)

    site.start()
    verify(site, check_log_late)


def repair(site):
    advice.run_repair(site)


def restore(site):
    """Follow "Damaged files" in the manual, after the broker has met the damage."""
    damage, listed = site.damage, set()
    with suppress(StorageError):
        listed = {finding.path for finding in verification.verify(DIRECTORY, filesystem=site.fs).damaged}
    site.start()
    site.read("a")
    site.stop(clean=True)
    if not (damage.passes or damage.kind.is_directory) and {damage.path, damage.path.parent} & listed:
        advice.put_back(site)


class _OneTopic:
    def has(self, topic):
        return topic == SHARED_TOPICS[0]

    def count(self, _log, batch):
        return SHARED_TOPICS[0] in batch.topics


def erasure(site):
    """An erasure that succeeds leaves the payloads only in the quarantine, and in the damaged files that it lists."""
    payloads = [payload for records in site.ledger.records.values() for payload in records.values()]
    erased = {payload for payload in payloads if topic_of(payload) == SHARED_TOPICS[0]}
    site.ledger.deletable |= erased
    damaged = _erase(site)
    if site.damage.passes:
        site.fs.end_wear()
    for path in site.fs.files(DIRECTORY):
        if path not in damaged and path.parent != LAYOUT.quarantine:
            content = site.fs.content(path)
            require(not any(payload[:8] in content for payload in erased), "told", f"an erasure leaves data in {path}")


def _erase(site):
    """Erase a topic, following the advice of each refusal. Return the damaged files."""
    for _ in range(3):
        site.stop()
        try:
            with erasing(LAYOUT, site.fs) as storage:
                site.lost_states.append(storage.report.lost_state)
                return erase_records(storage, site.fs, _OneTopic(), list, lambda *_: nullcontext(lambda _: None))
        except StorageError as error:
            check_refusal(site.damage, error, "erasure")
            site.stop()
            advice.follow(site, error)
    raise BrokenError("advice: three erasures fail, although the advice was followed")


_OF_BROKER = (start, power_cut, retention, reload, stopped_reload, compaction, scrub)
_OF_COMMANDS = (backup, verify, slow_verify, repair, restore, erasure)
ACTIONS = {action.__name__.replace("_", "-"): action for action in (*_OF_BROKER, *_OF_COMMANDS)}
