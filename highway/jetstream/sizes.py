"""Work out how many stream messages to delete to meet a size limit, and how large a backlog is.

The servers report only a stream's total size, so each node adds up the sizes of the messages that it sees.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass

from highway.storage import LogSettings

from .format import Stored
from .link import READ_MESSAGES, Link

_STEPS = 8  # a step is the extra space that a deletion frees: an eighth of the limit, at most `segment_bytes`
# Runs per step. A run is a series of stream messages for which `Sizes` keeps one total. For example, a step of 8 MiB
# has four runs of about 2 MiB.
_RUNS = 4
_RUN_BYTES = 1 << 20  # in a log without a size limit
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


@dataclass(slots=True)
class Run:
    """Consecutive stream messages."""

    stop: int  # the sequence number after the last one
    bytes: int


class Sizes:
    """Tracks the sizes of a stream's messages. Pass each new message to `add`; older messages are read on demand."""

    def __init__(self, link: Link, stream: str) -> None:
        self._link = link
        self._stream = stream
        self._step = 0
        self._runs: dict[int, Run] = {}  # by first sequence number
        self._newest = 0  # the key of the run that `add` extends; 0 if there is none

    def add(self, messages: Iterable[Stored], settings: LogSettings) -> None:
        """Record the sizes of new stream messages."""
        self._use(settings)
        for message in messages if self._step else ():
            self._newest = self._count(message, self._newest)

    def _use(self, settings: LogSettings) -> None:
        if (step := _step_of(settings)) != self._step:
            self._step, self._runs, self._newest = step, {}, 0

    def _count(self, message: Stored, key: int) -> int:
        """Add a message to the run with this key, or to a new one; return the key of its run."""
        run = self._runs.get(key)
        if run is None or run.stop != message.sequence or run.bytes >= (self._step // _RUNS or _RUN_BYTES):
            key = message.sequence
            run = self._runs[key] = Run(key, 0)
        run.stop += 1
        run.bytes += len(message.data) + _MESSAGE_BYTES
        return key

    def begin_at(self, sequence: int) -> None:
        """Forget the sizes of the stream messages before `sequence`."""
        self._runs = {first: run for first, run in self._runs.items() if first >= sequence}

    async def first_to_keep(self, state: dict[str, int], settings: LogSettings) -> int:
        """Return the first sequence number to keep under the size limit. The newest message is always kept.

        `state` is the stream's state from STREAM.INFO.
        """
        first, last = state["first_seq"], state["last_seq"]
        excess = bytes_to_delete(state["bytes"], settings)
        if not excess:
            return first
        self._use(settings)
        self.begin_at(first)
        stop = min(self._newest, last) if self._newest in self._runs else last
        runs = await self.runs(first, stop, excess, _MAX_READ_BYTES)
        return min(runs[-1].stop, last) if runs else first

    async def runs(
        self, first: int, stop: int, enough_bytes: float = math.inf, most_read: float = math.inf
    ) -> list[Run]:
        """Return the runs from `first` on, until they reach `stop` or have `enough_bytes`. Each message is read once."""
        runs, keys, sequence = self._runs, dict[int, None](), first
        key = 0
        while sequence < stop and enough_bytes > 0 and most_read > 0:
            if (run := runs.get(sequence)) is not None:
                key, sequence, enough_bytes = sequence, run.stop, enough_bytes - run.bytes
                keys[key] = None
                continue
            messages = await self._link.read(self._stream, min(stop - sequence, READ_MESSAGES), seq=sequence)
            if not messages or messages[0].sequence != sequence or runs is not self._runs:
                break  # something else has deleted messages, or the limit has changed
            for message in messages:
                if message.sequence in runs or min(enough_bytes, most_read) <= 0:
                    break
                key, sequence, size = (
                    self._count(message, key),
                    message.sequence + 1,
                    len(message.data) + _MESSAGE_BYTES,
                )
                keys[key] = None
                enough_bytes, most_read = enough_bytes - size, most_read - size
        return [runs[key] for key in keys]
