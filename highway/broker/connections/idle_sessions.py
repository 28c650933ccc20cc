"""The sessions without a connection, and which of them gives way to a new one when `max_sessions` is reached."""

from highway.broker.sessions.session import Session


class IdleSessions:
    """The offline sessions of each user. Those of anonymous clients have the owner None."""

    def __init__(self) -> None:
        self._by_owner: dict[str | None, dict[Session, None]] = {}  # the one that is offline longest comes first
        # A full broker may get thousands of CONNECTs a second, and must not look at all users for each of them.
        self._above_limit: set[str | None] = set()
        self._limit: int | None = None  # for which `_above_limit` is kept; None until the broker is full

    def add(self, session: Session) -> None:
        self._by_owner.setdefault(session.owner, {})[session] = None
        if self._limit is not None:
            self._compare_with_limit(session.owner, self._limit)

    def remove(self, session: Session) -> None:
        """Remove a session that has resumed or ended, if it was offline."""
        idle = self._by_owner.get(session.owner, {})
        idle.pop(session, None)
        if not idle:
            self._by_owner.pop(session.owner, None)
        if self._limit is not None:
            self._compare_with_limit(session.owner, self._limit)

    def _count(self, owner: str | None) -> int:
        return len(self._by_owner.get(owner, ()))

    def _compare_with_limit(self, owner: str | None, limit: int) -> None:
        if self._count(owner) > limit:
            self._above_limit.add(owner)
        else:
            self._above_limit.discard(owner)

    def giving_way_to(self, newcomer: str | None, limit: int) -> Session | None:
        """Return the session that may end for a new one of the user `newcomer`, or None.

        It is the oldest one of a user with more than `limit` offline sessions. If the newcomer is such a user, it is
        one of its own, so that a device that invents client ids doesn't displace a large fleet. Anonymous clients have
        nothing to do with each other, so their sessions never give way.
        """
        if limit != self._limit:
            self._limit = limit
            self._above_limit = {owner for owner, idle in self._by_owner.items() if len(idle) > limit}
        owner = newcomer
        if newcomer not in self._above_limit:
            owner = max(self._above_limit, key=self._count, default=None)
        if owner is None:
            return None
        return next(iter(self._by_owner[owner]))
