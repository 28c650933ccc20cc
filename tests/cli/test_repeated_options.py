"""No value of an option is dropped: a command uses all of them, or refuses the second."""

import asyncio

import pytest

from tests.harness.commands import highway
from tests.history.answers import copy_files
from tests.history.held_site import running_site
from tests.history.simulated_site import LOG


@pytest.mark.parametrize(
    ("words", "option"),
    [
        (["pub", "-t", "a", "--topic=b", "-m", "1"], "--topic"),
        (["export", "csv", "log", "--from", "1d", "--from", "2d"], "--from"),
        (["-c", "a.yaml", "log", "list", "-c", "b.yaml"], "--config"),
    ],
)
def test_a_second_value_is_refused(words, option):
    ran = highway(*words)
    assert ran.code == 2
    assert f"'{option}' is given more than once" in ran.err


@pytest.mark.slow
@pytest.mark.parametrize("start", ["earliest", "-2"])
@pytest.mark.parametrize(
    "words",
    [["query", "select topic from readings", "--json"], ["export", "jsonl", LOG], ["log", "dump", LOG]],
    ids=str,
)
def test_several_topic_filters_select_each_message_once(tmp_path, words, start):
    async def fill():
        async with running_site() as site:
            for topic in b"old/1", b"new/2", b"other/3":
                site.store(LOG, b"1", topic=topic)
            return copy_files(site, tmp_path / "data")

    options = "--data-dir", asyncio.run(fill()), "--from", start, "--from", start
    first, second = highway(*words, *options, "--topic", "old/+", "--topic", "new/2", "--topic", "+/1").out.splitlines()
    assert b"old/1" in first
    assert b"new/2" in second
