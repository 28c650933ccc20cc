"""Work out how many stream messages to delete to meet a size limit.

The servers report only a stream's total size, so each node adds up the sizes of the messages that it sees.
"""

from collections import deque
from collections.abc import Iterable
from itertools import pairwise

from highway.storage import LogSettings

from .format import Stored
from .link import READ_MESSAGES, Link

_STEPS = 8  # a step is the extra space that a deletion frees: an eighth of the limit, at most `segment_bytes`
# Runs per step. A run is a series of stream messages for which `Sizes` keeps one total. For example, a step of 8 MiB
# has four runs of about 2 MiB.
_RUNS = 4
_MESSAGE_BYTES = 120  # the approximate storage overhead of one stream message: subject, headers and framing
_MAX_READ_BYTES = 256 << 20  # the most data to read from the stream while planning one deletion


def _step_of(settings: LogSettings) -> int:
    return min((settings.retention_bytes or 0) // _STEPS, settings.segment_bytes)


def bytes_to_delete(stored_bytes: int, settings: LogSettings) -> int:
    """Return how many bytes to delete from a stream, or 0 if the stream is within its size limit.

    The result includes extra space, so that deletions are rare. With a limit of 80 MiB, a stream of 81 MiB loses the 1
    MiB of excess, and up to 10 MiB more.
    """
    limit = settings.retention_bytes
    return stored_bytes - limit + _step_of(settings) if limit and stored_bytes > limit else 0


class Sizes:
    """Tracks the sizes of a stream's messages. Pass each new message to `add`; older messages are read on demand."""

    def __init__(self, link: Link, stream: str) -> None:
        self._link = link
        self._stream = stream
        self._step = 0
        self._runs: deque[list[int]] = deque()  # [first sequence number, total bytes] for each run of stream messages

    def add(self, messages: Iterable[Stored], settings: LogSettings) -> None:
        """Record the sizes of new stream messages."""
        runs = self._runs_for(settings)
        for message in messages if self._step else ():
            if not runs or runs[-1][1] * _RUNS >= self._step:
                runs.append([message.sequence, 0])
            runs[-1][1] += len(message.data) + _MESSAGE_BYTES

    def _runs_for(self, settings: LogSettings) -> deque[list[int]]:
        if (step := _step_of(settings)) != self._step:
            self._step, self._runs = step, deque()
        return self._runs

    def begin_at(self, sequence: int) -> None:
        """Forget the sizes of the stream messages before `sequence`."""
        while self._runs and self._runs[0][0] < sequence:
            self._runs.popleft()

    async def first_to_keep(self, state: dict[str, int], settings: LogSettings) -> int:
        """Return the first sequence number to keep under the size limit. The newest message is always kept.

        `state` is the stream's state from STREAM.INFO.
        """
        sequence, last = state["first_seq"], state["last_seq"]
        excess = bytes_to_delete(state["bytes"], settings)
        if not excess:
            return sequence
        self.begin_at(sequence)
        runs = list(self._runs_for(settings))
        enough = max(0, excess - _MAX_READ_BYTES)
        followed = min(runs[0][0], last) if runs else last
        while sequence < followed:
            messages = await self._link.read(self._stream, min(followed - sequence, READ_MESSAGES), seq=sequence)
            if not messages or messages[0].sequence != sequence:  # something else has deleted messages
                return sequence
            for message in messages:
                sequence, excess = message.sequence + 1, excess - len(message.data) - _MESSAGE_BYTES
                if excess <= enough:
                    return sequence
        for (_, size), (following, _) in pairwise(runs):
            sequence, excess = following, excess - size
            if excess <= 0:
                break
        return min(sequence, last)
