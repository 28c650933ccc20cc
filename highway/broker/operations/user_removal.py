"""End the sessions of removed users, so that a namesake can't resume them."""

from collections.abc import Container

from highway.broker.broker import Broker
from highway.broker.logs.counting import Waiting, total
from highway.broker.sessions.session import Session

from .lag import session_lags, total_lag, waiting_for


async def end_sessions_of(broker: Broker, users: Container[str]) -> Waiting:
    """End this node's sessions that these users have opened with a password. Return the messages that they lose."""
    dropped: list[Waiting] = []

    def end(session: Session) -> None:
        if broker.sessions.get(session.client_id) is session:
            # A group's messages go to its other members, or wait in a named group.
            own = session.subscriptions.readers
            lag = total_lag([lag for reader, _, lag in session_lags(session) if reader in own])
            dropped.append(Waiting(waiting_for(session, lag), lag.is_upper_bound))
            broker.admission.end_with_user(session)

    await broker.core.peers.wait_for_sessions()
    sessions = [session for session in broker.sessions.values() if session.owner in users and session.by_password]
    await broker.core.for_each(sessions, end)
    return total(dropped)
