"""Compute the lags of sessions, bridges and sinks for the API.

Some lags are only upper bounds until their logs are scanned, as after a restart. Those logs are scanned first.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from highway.broker import Broker
from highway.broker.logs.feed import Feed
from highway.broker.operations.administration import session_summary
from highway.broker.operations.lag import Lag, session_lags
from highway.broker.sessions.session import Session
from highway.forwarding.forwarder import Forwarder
from highway.foundations.turns import Turns, in_turns

# After this time, the remaining lags are reported as upper bounds. The current log scan continues in the background, so
# a later request gets more exact numbers.
MAX_WAIT_S = 2.0
BRIEF_WAIT_S = 0.2  # for a page that shows the upper bound first, or another node that times out quickly


async def lags_of(broker: Broker, sessions: Iterable[Session], *, max_wait_s: float = MAX_WAIT_S) -> dict[Session, Lag]:
    """Return the lag of each session."""
    turns = Turns()
    lags: dict[Session, Lag] = {}
    inexact: list[Session] = []
    unlisted: set[Feed] = set()
    for session in sessions:
        lag = lags[session] = await _lag_of(session, turns)
        if lag.unlisted:
            inexact.append(session)
            unlisted |= lag.unlisted
    with suppress(TimeoutError):
        async with asyncio.timeout(max_wait_s):
            for feed in unlisted:
                await turns.give_way()
                # A page polls, and each of its requests would queue another pass behind a long one.
                if max_wait_s > BRIEF_WAIT_S or not broker.router.refills.is_refilling(feed):
                    await _refill(broker, feed)
    for session in inexact:
        if broker.sessions.get(session.client_id) is session:  # it may have ended meanwhile
            lags[session] = await _lag_of(session, turns)
    return lags


async def summaries_of(broker: Broker, client_ids: Iterable[str], max_wait_s: float) -> dict[str, dict[str, Any]]:
    """Return client id -> session summary, for the clients with a session on this node."""
    sessions = broker.sessions
    lags = await lags_of(broker, filter(None, map(sessions.get, client_ids)), max_wait_s=max_wait_s)
    found = {}
    async for counted in in_turns(lags):
        # The session may have ended meanwhile. A new one with the same client id has no lag in `lags`.
        if (session := sessions.get(counted.client_id)) is not None:
            found[session.client_id] = session_summary(session, lags.get(session))
    return found


async def measure_backlogs(forwarders: Iterable[Forwarder]) -> None:
    """Bring the backlogs of bridges and sinks up to date, without waiting long for a slow disk."""
    with suppress(TimeoutError):
        async with asyncio.timeout(BRIEF_WAIT_S):
            await asyncio.gather(*(forwarder.measure_lag() for forwarder in forwarders))


async def _lag_of(session: Session, turns: Turns) -> Lag:
    messages = 0
    is_upper_bound = False
    unlisted: set[Feed] = set()
    await turns.give_way()
    for _, _, lag in session_lags(session):  # one session may read thousands of logs
        messages += lag.messages
        is_upper_bound |= lag.is_upper_bound
        unlisted |= lag.unlisted
        await turns.give_way()
    return Lag(messages, is_upper_bound, unlisted=frozenset(unlisted))


async def _refill(broker: Broker, feed: Feed) -> None:
    if broker.logs.feeds.get(feed.log.name) is feed:  # it may have been removed meanwhile
        ended = asyncio.Event()
        broker.router.refills.refill(feed, ended.set)
        await ended.wait()
