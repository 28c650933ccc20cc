"""Damage the copies of a record in the journal and in segments."""

from dataclasses import replace

from highway.storage import Durability, LogSettings
from tests.storage.harness import SMALL, StorageHarness

LOG = LogSettings("a", Durability.SAFE, retention_ms=None, segment_bytes=900, flush_bytes=200, compression="none")
ONE_SEGMENT = replace(LOG, segment_bytes=1 << 20)
ONLY_JOURNAL = replace(LOG, flush_bytes=1 << 20)
LONG_JOURNAL = replace(SMALL, journal_file_bytes=1 << 18, checkpoint_bytes=1 << 30)
COUNT = 28


def payload(number):
    return b"<%03d>" % number + b"." * 90


SENT = {number: payload(number) for number in range(COUNT)}


def filled(log=LOG):
    harness = StorageHarness(settings=LONG_JOURNAL)
    harness.open([log])
    harness.storage.put([(b"key", b"value")])  # checkpoints keep the journal from here on, until the next snapshot
    for data in SENT.values():
        harness.store("a", data)
    return harness


def segments(harness):
    return [segment.path for segment in harness.log("a").writer.segments]


def journal(harness):
    return harness.storage._journal._file.path


def damage(harness, paths, number):
    for path in paths:
        harness.filesystem.overwrite(path, harness.filesystem.content(path).replace(b"<%03d>" % number, b"<???>"))


def spoil(harness, path, how):
    """Spoil a segment, and return its content."""
    data = harness.filesystem.content(path)
    last_frame = data.rindex(b"\xca\xfe\x20")
    if how == "missing":
        harness.filesystem.unlink(path)
        harness.filesystem.sync_dir(path.parent)
    else:
        spoiled = {"flipped": data[:-1] + b"?", "cut": data[:last_frame], "zeros": bytes(len(data))}
        harness.filesystem.overwrite(path, spoiled[how])
    return data


def assert_whole(harness, expected=SENT):
    """All records are there, new ones follow them, and both survive a power cut."""
    assert harness.contents("a") == expected
    assert harness.checkpoint()
    harness.power_cut()
    harness.reopen()
    offset = harness.store("a", bytes(300))
    assert offset > max(expected)
    harness.close()
    harness.reopen()
    assert harness.contents("a") == {**expected, offset: bytes(300)}
