"""The order in which clients get something scarce, such as a TLS handshake or a disk read.

Devices give up after some seconds, and retry. In order of arrival, a line that is longer than their patience serves only
devices that are about to give up, and their retries keep it long. Skipping closed connections doesn't help: the oldest
open one is about to close, and a device that has lost power never closes. Serving only the newest client would starve
the patient ones. So a line that has become slow gives most turns to its newest client, and the rest to its oldest.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable

# A longer wait means overload. Clients are far more patient than this, and an idle broker is far quicker.
SHORT_WAIT_S = 0.5
# In a slow line, one of this many turns goes to the oldest client. During a storm, that turn is usually wasted.
TURNS_PER_ROUND = 4


class WaitingLine[T: Hashable]:
    """Requests that wait for their turn. Not thread-safe."""

    def __init__(self, now: Callable[[], float]) -> None:
        """`now` returns the seconds of a monotonic clock."""
        self._now = now
        self._joined_at: OrderedDict[T, float] = OrderedDict()  # oldest first
        self._slow_turns = 0

    def __len__(self) -> int:
        return len(self._joined_at)

    def join(self, request: T) -> None:
        self._joined_at[request] = self._now()

    def leave(self, request: T) -> None:
        """Remove a request whose client has gone. Does nothing if the request isn't in the line."""
        self._joined_at.pop(request, None)

    def pop(self) -> T:
        """Remove and return the request whose turn it is. The line must not be empty."""
        longest_wait_s = self._now() - next(iter(self._joined_at.values()))
        takes_newest = False
        if longest_wait_s > SHORT_WAIT_S:
            self._slow_turns += 1
            takes_newest = self._slow_turns % TURNS_PER_ROUND != 0
        request, _ = self._joined_at.popitem(last=takes_newest)
        return request
