"""The kinds of files that can go bad. `test_worn_disk.py` checks that they cover the layout of a data directory."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from highway.storage.backup.manifest import MANIFEST
from highway.storage.checkpoint.checkpoint import parse_checkpoint
from highway.storage.checkpoint.snapshot import COPY_SUFFIX, SNAPSHOT_SUFFIX
from highway.storage.disk.hint_files import HINT
from highway.storage.disk.layout import Layout
from highway.storage.segment.segment import INDEX_SUFFIX, SEGMENT_SUFFIX
from tests.storage.harness import DIRECTORY

LAYOUT = Layout(DIRECTORY)
LOG_DIRECTORY = LAYOUT.log_directory("a", (1).to_bytes(4, "big"))  # the bad files are of the first log


class Kind(NamedTuple):
    """A row: `find(site)` returns the paths of this kind. The flags say what the manual lets their loss cause."""

    name: str
    find: Callable[..., list[Path]]
    is_directory: bool = False
    has_puts: bool = False  # it may have the only copy of a put
    is_appended_to: bool = False  # a running broker goes on storing records in it
    stops_start: bool = False
    stops_broker: bool = False  # a running broker can't go on without writing it
    has_both_logs: bool = False


def _only(path):
    return lambda site: [path] if site.fs.exists(path) else []


def _files(directory, suffix, part=slice(None)):
    return lambda site: [path for path in site.fs.files(directory) if path.name.endswith(suffix)][part]


def _checkpoint(age):
    def find(site):
        newest_first = sorted(
            LAYOUT.checkpoints, key=lambda path: -parse_checkpoint(site.fs.content(path), "").sequence
        )
        return [newest_first[age]]

    return find


def _sealed_segments(*, young):
    """A young segment was created and sealed after the newest checkpoint."""

    def find(site):
        (newest,) = _checkpoint(0)(site)
        known = parse_checkpoint(site.fs.content(newest), "").logs[0].active_base
        sealed = _files(LOG_DIRECTORY, SEGMENT_SUFFIX, slice(-1))(site)
        return [path for path in sealed if (int(path.stem) > known) == young]

    return find


def _used_journal(site):
    """Return the journal files up to the one with the newest put."""
    files, newest = site.fs.files(LAYOUT.journal), max(site.ledger.keys.values())
    last = max((path for path in files if newest in site.fs.content(path)), default=LAYOUT.journal)
    return [path for path in files if path <= last]


def _spare_journal(site):
    return [path for path in site.fs.files(LAYOUT.journal) if path not in _used_journal(site)]


_JOURNAL = {"has_puts": True, "is_appended_to": True, "stops_start": True, "stops_broker": True}
_ROWS = (
    Kind("FORMAT", _only(LAYOUT.format), stops_start=True),
    Kind("FLOORS", _only(LAYOUT.floors), stops_start=True),
    Kind("SYNCED", _only(LAYOUT.synced)),
    Kind("RESERVE", _only(LAYOUT.reserve)),
    Kind("LOCK", _only(LAYOUT.lock)),
    Kind("POISON", _only(LAYOUT.poison)),
    Kind("newer-checkpoint", _checkpoint(0), stops_broker=True),
    Kind("older-checkpoint", _checkpoint(1), stops_broker=True),
    Kind("newest-journal", lambda site: _used_journal(site)[-1:], **_JOURNAL),
    Kind("older-journal", lambda site: _used_journal(site)[:-1], **_JOURNAL),
    Kind("spare-journal", _spare_journal, **_JOURNAL),
    Kind("snapshot", _files(LAYOUT.meta, SNAPSHOT_SUFFIX, slice(-1, None))),
    Kind("snapshot-copy", _files(LAYOUT.meta, COPY_SUFFIX)),
    Kind("older-snapshot", _files(LAYOUT.meta, SNAPSHOT_SUFFIX, slice(-1))),
    Kind("sealed-segment", _sealed_segments(young=False)),
    Kind("young-segment", _sealed_segments(young=True)),
    Kind("active-segment", _files(LOG_DIRECTORY, SEGMENT_SUFFIX, slice(-1, None)), is_appended_to=True),
    Kind("index", _files(LOG_DIRECTORY, INDEX_SUFFIX)),
    Kind("hint", _files(LOG_DIRECTORY, HINT)),
    Kind("quarantined", _files(LAYOUT.quarantine, "")),
    Kind("MANIFEST", lambda _: [DIRECTORY / MANIFEST]),  # only a backup has it
    Kind("log-directory", _only(LOG_DIRECTORY), is_directory=True, is_appended_to=True),
    Kind("logs-directory", _only(LAYOUT.logs), is_directory=True, is_appended_to=True, has_both_logs=True),
    Kind("journal-directory", _only(LAYOUT.journal), is_directory=True, **_JOURNAL),
    Kind("meta-directory", _only(LAYOUT.meta), is_directory=True, has_puts=True, stops_broker=True),
    Kind("quarantine-directory", _only(LAYOUT.quarantine), is_directory=True),
    Kind("data-directory", _only(DIRECTORY), is_directory=True, has_both_logs=True, **_JOURNAL),
)
KINDS = {kind.name: kind for kind in _ROWS}
