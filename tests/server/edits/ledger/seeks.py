"""Move a bridge, sink or group forwards or backwards, with and without consent."""

import re

from tests.server.edits.ledger.book import Excuse
from tests.server.edits.ledger.site import expect

_DISCARDS_DUPLICATES = ("parquet", "unpack")


def seek(run):
    role, reader = run.rng.choice(list(run.layout.readers.items()))
    run.audit.note_arrivals()
    node = run.rng.choice(run.site.nodes)

    def command(position, *flags):
        return run.site.command(node, reader.noun, "seek", reader.full_name, "--to", position, *flags)

    way = run.rng.choice((_back, _forwards, _forwards, _to_latest))
    way(run, role, reader, command)


def _backlog(book, role):
    """Return the waiting messages. No seek passes a dead letter."""
    return {number for number in book.owed[role] if not book.messages[number].is_poison}


def _skip(book, role, numbers):
    book.give_up(role, numbers, Excuse.SKIP)
    book.bar(role, numbers, "a seek has skipped")


def _follow_refusal(result, command):
    named = re.search(r"seek to (\S+)", result.err)
    expect(named and "--skip" in result.err, "told: a refused seek names no position, or not --skip", result.err)
    result = command(named[1])
    expect(result.code == 0, "advice: the named position is refused", result.err)


def _back(run, role, reader, command):
    book = run.book
    book.allow_repeats(role, Excuse.SEEK_BACK)
    result = command("earliest")
    if result.code:
        # Only flood protection's copies are older than the log.
        expect(book.owed[role] - book.stored, "hold: a seek back is refused", result.err)
        _follow_refusal(result, command)
    elif reader.kind not in _DISCARDS_DUPLICATES:
        book.owed[role] |= book.matching(reader.topic_filter, book.stored)


def _forwards(run, role, reader, command):
    book = run.book
    if not (stored := sorted(_backlog(book, role) & book.stored)):
        return
    time_ms = book.messages[run.rng.choice(stored[len(stored) // 2 :])].time_ms
    passed = {number for number in _backlog(book, role) if book.messages[number].time_ms < time_ms}
    result = command(f"@{time_ms}")
    expect(result.code or not passed, "told: a seek passes waiting messages without --skip", book.describe(passed))
    if not result.code:
        return
    if run.rng.random() < 0.5:
        book.allow_repeats(role, Excuse.SEEK_BACK)  # the position may be before finished messages of another log
        _follow_refusal(result, command)
    else:
        result = command(f"@{time_ms}", "--skip")
        expect(result.code == 0, "effect: a seek with --skip fails", result.err)
        _skip(book, role, passed)


def _to_latest(run, role, reader, command):
    result = command("latest")
    expect(result.code == 0, "effect: a seek to `latest` fails", result.err)
    _skip(run.book, role, _backlog(run.book, role))
