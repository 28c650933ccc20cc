"""An edit needs consent to delete the messages that only flood protection still has."""

from dataclasses import replace

import pytest

from highway.server.consent.copies import lost_copies
from tests.broker.flood_protection.awaited_messages import command, sleep, start, wait

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000


@pytest.mark.parametrize(
    ("hours", "is_built_in", "is_lost"), [(1, True, False), (1, False, True), (3, False, True), (5, False, False)]
)
@pytest.mark.usefixtures("no_room")
def test_a_written_time_needs_consent_if_an_awaited_message_is_older(tmp_path, hours, is_built_in, is_lost):
    harness = start(tmp_path, is_built_in=True, retention_ms=HOUR_MS)
    sleep(harness)
    command(harness, b"1", b"2")
    for _ in range(4):
        wait(harness, 3600)
    edited = replace(harness.logs[0], retention_ms=hours * HOUR_MS, retention_is_built_in=is_built_in)
    changes = [(str(change), change.needs_consent) for change in lost_copies(harness.storage, [edited])]
    text = "topics.other: retention deletes 2 older messages that sessions or groups wait for"
    assert changes == [(text, True)] * is_lost
