"""Compute session lags for the API.

Some lags are only upper bounds until their logs are scanned, as after a restart. Those logs are scanned first.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from highway.broker import Broker
from highway.broker.logs.feed import Feed
from highway.broker.operations.lag import Lag, session_lags, total_lag
from highway.broker.sessions.session import Session
from highway.foundations.turns import Turns

# After this time, the remaining lags are reported as upper bounds. The current log scan continues in the background, so
# a later request gets more exact numbers.
MAX_WAIT_S = 2.0
BRIEF_WAIT_S = 0.2  # for a page that shows the upper bound first, or another node that times out quickly


async def lags_of(broker: Broker, sessions: Iterable[Session], *, max_wait_s: float = MAX_WAIT_S) -> dict[Session, Lag]:
    """Return the lag of each session."""
    turns = Turns()
    lags = {session: await _lag_of(session, turns) for session in sessions}
    inexact = [session for session, lag in lags.items() if lag.unlisted]
    with suppress(TimeoutError):
        async with asyncio.timeout(max_wait_s):
            for feed in {feed for session in inexact for feed in lags[session].unlisted}:
                # A page polls, and each of its requests would queue another pass behind a long one.
                if max_wait_s > BRIEF_WAIT_S or not broker.router.refills.is_refilling(feed):
                    await _refill(broker, feed)
    for session in inexact:
        if broker.sessions.get(session.client_id) is session:  # it may have ended meanwhile
            lags[session] = await _lag_of(session, turns)
    return lags


async def _lag_of(session: Session, turns: Turns) -> Lag:
    parts = []
    await turns.give_way()
    for _, _, lag in session_lags(session):  # one session may read thousands of logs
        parts.append(lag)
        await turns.give_way()
    return total_lag(parts)


async def _refill(broker: Broker, feed: Feed) -> None:
    if broker.logs.feeds.get(feed.log.name) is feed:  # it may have been removed meanwhile
        ended = asyncio.Event()
        broker.router.refills.refill(feed, ended.set)
        await ended.wait()
