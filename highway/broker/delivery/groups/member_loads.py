"""Order the members of an ordered group by their unacknowledged jobs, at a cost that doesn't grow with their number.

Each job keeps its topic busy. Round-robin would therefore gather all topics at a worker that has stopped acknowledging.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Iterator

from highway.broker.sessions.session import Session

from .member import OnlineMember


class MemberLoads:
    """The online members of one group, by load. A member's load is the number of the group's jobs that it holds."""

    def __init__(self, members: Iterable[OnlineMember]) -> None:
        self._loads: dict[Session, int] = {}  # without zeros; a session keeps its jobs when it unsubscribes
        self._online: dict[Session, OnlineMember] = {}
        self._by_load: defaultdict[int, OrderedDict[OnlineMember, None]] = defaultdict(OrderedDict)
        self._newly_full: set[OnlineMember] = set()  # see `note_full`
        for member in members:
            self.add(member)

    def __iter__(self) -> Iterator[OnlineMember]:
        """Yield the members that may have capacity, the least busy first."""
        for load in sorted(self._by_load):
            yield from self._by_load[load]

    def add(self, member: OnlineMember) -> None:
        self._online[member.reader.session] = member
        self.change(member.reader.session, 0)

    def remove(self, member: OnlineMember) -> None:
        session = member.reader.session
        del self._online[session]
        self._unlist(member, self._loads.get(session, 0))

    def change(self, session: Session, jobs: int) -> None:
        """Add to a session's load, and put its member behind the others with the same load."""
        before = self._loads.pop(session, 0)
        if load := before + jobs:
            self._loads[session] = load
        member = self._online.get(session)
        if member is None:
            return
        self._unlist(member, before)
        # If this group alone has filled the window, only the next change frees it. A saturated group then asks nobody.
        inflight = member.recipient.inflight
        if jobs > 0 and inflight.quota <= 0 and len(inflight) == load:
            self._newly_full.add(member)
        else:
            self._by_load[load][member] = None

    def note_full(self) -> None:
        """Record in the full windows that a job waits for them, as `OnlineMember.can_take` would."""
        while self._newly_full:
            self._newly_full.pop().recipient.inflight.note_full()

    def _unlist(self, member: OnlineMember, load: int) -> None:
        self._newly_full.discard(member)
        if (members := self._by_load.get(load)) is not None:
            members.pop(member, None)
            if not members:
                del self._by_load[load]
