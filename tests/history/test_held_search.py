"""The search for a field's last value, when only the history has its messages."""

import asyncio
import json

from highway.clock import END_OF_TIME_MS
from highway.history import backwards
from highway.history.held import HeldSearch, OffsetPart, search_held
from highway.readings import last_values
from highway.readings.last_values import LastValues
from highway.storage import FLAG_RETAIN, Durability
from tests.history.held_site import running_site
from tests.history.simulated_site import LOG

TOPIC = b"tank"
PLAIN, RETAINED = 1, 1 | FLAG_RETAIN


def last_level(*spans):
    """Store lists of (flags, payload) in blocks of their own, and return the `FieldState` that a search finds there."""

    async def run():
        async with running_site("1y", only_changes=True, fields={"level": {"path": "value"}}) as site:
            for span in spans:
                for flags, payload in span:
                    site.clock.advance(1)
                    site.log(LOG).append([TOPIC], [flags], [b""], [payload], Durability.FAST, ())
                site.settle()
                await site.write_all()
            (feed,) = site.broker.logs.holding([TOPIC])
            history = OffsetPart(backwards.SearchSource(feed, is_history=True))
            search = HeldSearch(LastValues(site.description, END_OF_TIME_MS), feed.log.name, [history])
            await site.finish(complete(site, search))
            return search.last.fields["level"]

    async def complete(site, search):
        async for _ in search_held(backwards.ReverseScan(site.broker.core, lambda: False), {TOPIC: search}):
            pass

    return asyncio.run(run())


def levels(*values):
    return [(PLAIN, json.dumps({"value": value}).encode()) for value in values]


def test_the_deletion_of_a_retained_message_is_no_value():
    found = last_level([(RETAINED, b"50"), (RETAINED, b"")], [(RETAINED, b"")])
    assert found.sample.value == 50


def test_an_empty_message_without_the_retain_flag_is_a_bad_value():
    found = last_level([(RETAINED, b"50"), (PLAIN, b"")])
    assert (found.sample.value, found.good.value) == (None, 50)


def test_blocks_of_nulls_are_skipped_once_the_current_sample_is_known(monkeypatch):
    def note_block(block, commit_ms):
        decoded.append(block)
        return in_block(block, commit_ms)

    decoded, in_block = [], backwards._in_block
    monkeypatch.setattr(backwards, "_in_block", note_block)
    monkeypatch.setattr(last_values, "MAX_READINGS", 2)  # the search knows the sample after this many readings
    found = last_level(levels(50), *[levels(None, None)] * 4)
    assert (found.sample.value, found.good.value) == (None, 50)
    assert len(decoded) == 2
