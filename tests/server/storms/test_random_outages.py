"""Random outages of a plugin, with reloads and restarts, lose no message and grant no right. See `outage_checks.py`."""

import asyncio
import logging
from contextlib import ExitStack, closing
from random import Random

import pytest

from tests.harness.depth import seeds
from tests.server.storms.outage_checks import CHECKS
from tests.server.storms.outage_devices import READINGS, V5, V31, V311, Publisher, Subscriber
from tests.server.storms.outage_history import History, Period, Timing
from tests.server.storms.outage_site import THREAD_S, DeniedError, OutageSite, Trouble

pytestmark = pytest.mark.slow

ACTIVE_S = 60
OPERATIONS = ["reload", "reload", "reload with new auth", "reload with new auth", "reload without plugins", "restart"]


async def disturb_database(site, chance, topics):
    """Let troubles and healthy periods follow each other. Often, the last trouble lasts until the devices rest."""
    loop, timeout_s = site.loop, site.history.timing.timeout_s
    await asyncio.sleep(chance.uniform(0, 12))
    while loop.time() < ACTIVE_S:
        kind = chance.choice(["healthy", "healthy", "slow", "hangs", "hangs", "fails", "fails"])
        seconds = min(chance.choice([1, 4, 12, 30]) * chance.uniform(0.5, 1), ACTIVE_S + 1 - loop.time())
        blocks = chance.random() < 0.3
        # A blocking plugin answers one question at a time, and waiting behind others has no bound.
        slowest_s = timeout_s * (0.03 if blocks else 0.9)
        delay_s = chance.uniform(0, slowest_s) if kind == "slow" or (kind == "fails" and chance.random() < 0.3) else 0
        topic = chance.choice(topics) if chance.random() < 0.3 else ""
        site.database.trouble = trouble = Trouble(kind, loop.time() + seconds, delay_s, blocks, topic)
        site.history.note(loop.time(), f"DATABASE {kind if kind == 'healthy' else trouble}")
        if kind != "healthy":
            site.history.troubles.append(Period(kind, loop.time(), trouble.end))
        await asyncio.sleep(seconds - 0.001)  # a blocked thread wakes up to the next state
    site.database.trouble = Trouble()
    site.history.note(loop.time(), "DATABASE recovers")


async def change_rights(site, chance, rights):
    """Deny some rights from the start, withdraw and grant others, and grant all of them in the end."""
    denials = site.database.denials

    def toggle(right):
        client_id, action, topic = right
        if denials.pop(right, True) is True:
            denials[right] = chance.choice([False, False, DeniedError, PermissionError])
        change = "withdraws" if right in denials else "grants"
        site.history.note(site.loop.time(), f"database {change} {action} {topic}", client_id, topic)

    for right in chance.sample(rights, 2):
        toggle(right)
    while site.loop.time() < ACTIVE_S - 4:
        await asyncio.sleep(chance.uniform(0, 4))
        toggle(chance.choice(list(denials) if denials and chance.random() < 0.4 else rights))
    for right in list(denials):
        toggle(right)


async def operate(site, chance, publishers):
    """Reload and restart. Messages arrive between all steps of each operation."""
    kind = ""
    for time in sorted(chance.uniform(3, ACTIVE_S) for _ in range(chance.randint(0, 4))):
        await asyncio.sleep(time - site.loop.time())
        kind = "reload with new auth" if kind == "reload without plugins" else chance.choice(OPERATIONS)
        operation = asyncio.create_task(site.operate(kind))
        while not operation.done():
            for publisher in publishers:
                publisher.measure()
            await asyncio.sleep(0.9 * THREAD_S)
        await operation


async def simulate(site, chance, parts):
    def own_chance():
        return Random(chance.random())

    await site.start()
    versions = [V31, V311, V5, chance.choice([V311, V5])]
    publishers = [Publisher(site, own_chance(), f"sensor{number}", each) for number, each in enumerate(versions)]
    subscriber = Subscriber(site, own_chance(), "office", chance.choice([V311, V5]))
    devices = [parts.enter_context(closing(device)) for device in (*publishers, subscriber)]
    topics = [topic for publisher in publishers for topic in publisher.topics]
    rights = [(each.client_id, "publish", topic) for each in publishers for topic in each.topics] * 2
    rights += [("office", "receive", topic) for topic in topics] + [("office", "subscribe", READINGS)]
    rights += [(each.client_id, "login", "") for each in devices]
    rights += [(each.client_id, "publish", f"{each.client_id}/will") for each in devices]

    async def rest():
        await asyncio.sleep(ACTIVE_S)
        for device in devices:
            device.is_active = False

    await asyncio.gather(
        disturb_database(site, own_chance(), topics),
        change_rights(site, own_chance(), rights),
        operate(site, own_chance(), publishers),
        rest(),
    )
    # No new message and no reconnect helps the broker now. The constant covers the pauses of a device that is away.
    timeout_s, cache_s, _ = site.history.timing
    await asyncio.sleep(cache_s + 3 * timeout_s + 14)
    site.history.ended_at = site.loop.time()
    site.history.note_stored(await site.stored())


def report(history):
    """Return the first violation of each check, with its trace."""
    lines = []
    for check in CHECKS:
        if violations := list(check(history)):
            text, *scope = min(violations, key=lambda violation: violation.end)
            lines += ["", f"{check.__name__}: {text} (1 of {len(violations)})", *history.trace(*scope)]
    return lines


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(25))
def test_outages_lose_no_message_and_grant_no_right(seed, tmp_path, monkeypatch, caplog):
    caplog.set_level(logging.ERROR, "highway")
    chance = Random(seed)
    history = History(Timing(chance.choice([1, 2]), chance.choice([3, 5, 10]), chance.choice([0, 4, 10, 3600])))
    with closing(OutageSite(tmp_path, history, monkeypatch)) as site, ExitStack() as parts:
        site.loop.run_until_complete(simulate(site, chance, parts))
    if lines := report(history):
        pytest.fail(
            "\n".join([f"seed {seed}, {history.timing}; 7@2 is message 7 on connection 2", *lines]), pytrace=False
        )
    assert [record.getMessage() for record in caplog.records] == []
