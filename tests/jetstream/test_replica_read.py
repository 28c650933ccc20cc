"""Reads from replicas that are silent or slow. The replicas are scripted, and answer through a real server."""

import asyncio

import nats
import pytest

from highway.jetstream import link as link_module, replica_read
from highway.jetstream.errors import UnavailableError
from highway.jetstream.link import Link
from tests.harness.timing import PATIENCE_S

END = None


@pytest.fixture(autouse=True)
def _patient_reads(monkeypatch):
    monkeypatch.setattr(link_module, "_READ_S", PATIENCE_S)
    monkeypatch.setattr(replica_read, "_STALLED_S", PATIENCE_S)
    monkeypatch.setattr(replica_read, "_FIRST_RETRY_S", 0.01)


def read(server, script):
    """Return the sequences that a read finds. After request number N, the (request, sequence) of `script[N]` are sent."""
    inboxes = []

    async def run():
        replicas = await nats.connect(server.url)

        async def answer(request):
            inboxes.append(request.reply)
            for number, sequence in script.get(len(inboxes) - 1, ()):
                stored = {"Nats-Sequence": str(sequence), "Nats-Time-Stamp": "2026-01-01T00:00:00Z"}
                await replicas.publish(inboxes[number], headers={"Status": "204"} if sequence is END else stored)

        await replicas.subscribe("$JS.API.DIRECT.GET.scripted", cb=answer)
        await replicas.flush()
        link = await Link.open([server.url])
        try:
            return [message.sequence for message in await link.read("scripted", seq=1, next_by_subj=">")]
        finally:
            await link.close()
            await replicas.close()

    return asyncio.run(run())


def test_an_unanswered_read_is_repeated_until_a_replica_answers(server):
    assert read(server, {3: [(3, 1), (3, 2), (3, END)]}) == [1, 2]


def test_a_slow_replica_can_still_answer_after_the_read_was_repeated(server):
    assert read(server, {2: [(0, 1), (0, 2), (0, END)]}) == [1, 2]


def test_the_batches_of_two_replicas_are_not_mixed(server):
    assert read(server, {1: [(0, 1), (1, 1), (0, 2), (1, END), (0, 3), (0, END)]}) == [1, 2, 3]


def test_a_replica_that_goes_silent_within_a_batch_gives_a_short_read(server, monkeypatch):
    monkeypatch.setattr(replica_read, "_STALLED_S", 0.01)
    assert read(server, {0: [(0, 1)]}) == [1]


def test_a_read_that_no_replica_answers_fails_instead_of_finding_nothing(server, monkeypatch):
    monkeypatch.setattr(link_module, "_READ_S", 0.1)
    with pytest.raises(UnavailableError, match="can't read stream scripted"):
        read(server, {})
