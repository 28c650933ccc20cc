"""The streams that a node appends to and follows: one for each log, and one for changes of the state alone."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from highway.storage import Gap, LogSettings, unconfigured

from .errors import UnavailableError
from .format import Position, Stored
from .log import StreamLog
from .node import Node, run_all
from .stream import EntryStream

STATE = "state"  # the stream for puts without messages
_LOG = "HW_log-"  # and the name of the log: its stream


class Streams(dict[str, EntryStream]):
    """The streams by their names without the prefix `HW_`. That of the state comes first."""

    def __init__(self, node: Node) -> None:
        super().__init__()
        self.logs: dict[str, StreamLog] = {}
        self._node = node

    @property
    def state(self) -> EntryStream:
        return self[STATE]

    async def stored_logs(self) -> list[str]:
        """Return the names of the logs that have a stream on the servers."""
        found = await self._node.link.stream_names("hw.append.*")
        return [name.removeprefix(_LOG) for name in found if name.startswith(_LOG)]

    def add_all(self, logs: Iterable[str], configured: Mapping[str, LogSettings], positions: Mapping[str, Any]) -> None:
        """Add the stream of the state and those of some logs, at the `positions` of the last checkpoint."""
        node = self._node
        self[STATE] = EntryStream(node, STATE, Position(*positions.get("", (0, 0))[:2]))
        for name in dict.fromkeys(logs):
            sequence, offset, gaps = positions.get(name, (0, 0, ()))[:3]
            settings = configured.get(name) or unconfigured(name)
            self.add_log(settings, Position(sequence, offset), [Gap(*gap) for gap in gaps])
        for name, stream in self._by_log().items():
            # Earlier versions stored no rank.
            (stream.retained_rank,) = positions.get(name, ())[3:] or [0]
            node.number = max(node.number, stream.retained_rank)

    def add_log(self, settings: LogSettings, position: Position, gaps: Sequence[Gap]) -> None:
        log = StreamLog(self._node, settings, position, gaps)
        self.logs[log.name] = self[log.stream] = log

    def _by_log(self) -> dict[str, EntryStream]:
        """Return the streams by their names in a checkpoint."""
        return {**self.logs, "": self.state}

    # Following.

    def positions(self) -> dict[str, Any]:
        """Return how far this node has followed each stream: [sequence, offset, gaps, rank of retained messages]."""
        streams = self._by_log().items()
        return {name: [*one.position, [*map(list, one.gaps)], one.retained_rank] for name, one in streams}

    def sequences(self) -> dict[str, int]:
        """Return the last message that this node has followed in each stream that has one."""
        return {name: stream.position.sequence for name, stream in self.items() if stream.position.sequence}

    def follow(self, subject: str, message: Stored) -> None:
        """Take a message that the servers have republished."""
        stream = self.get(subject.split(".")[2])
        if stream is not None and not self._node.is_closed:
            stream.follow(message)

    async def follow_to(self, sequences: Mapping[str, int]) -> None:
        """Follow the streams as far as another node has. Raises StorageError."""
        for name, sequence in sequences.items():
            if name not in self:
                await self._find(name)
            if name in self and self[name].position.sequence < sequence:
                await self[name].read_to(sequence)

    async def _find(self, name: str) -> None:
        """Return if a stream of another node is deleted, or known here by now. Otherwise raise StorageError."""
        if await self._node.link.stream_names(f"hw.append.{name}"):
            await self._node.read_streams()  # this fails until the topic entries are applied
            if name not in self:  # its entry was removed before this node saw it; only a start reads such logs
                self._node.expelled(f"another node has the stream HW_{name}, which no topic entry names")
                raise UnavailableError(f"this node doesn't know stream HW_{name}")

    async def refresh(self) -> None:
        """Read what all nodes have appended. Raises StorageError."""

        async def refresh(stream: EntryStream) -> None:
            try:
                await stream.maintain()
            except UnavailableError:
                if stream.fault is None:  # a stream with a full store keeps changing its leader
                    raise

        try:
            await run_all(map(refresh, self.values()))
        except UnavailableError as error:
            self._node.unavailable(error)
            raise
        if not self.storing():
            self._node.available()

    # Appends on their way.

    def storing(self) -> list[EntryStream]:
        """Return the streams with appends to wait for. Those that the servers refuse were reported as failed."""
        return [stream for stream in self.values() if stream.unstored and stream.fault is None]

    def refused(self) -> list[EntryStream]:
        """Return the streams with appends that the servers refuse. These are stored when there is space."""
        return [stream for stream in self.values() if stream.unstored and stream.fault is not None]

    async def wait_for(self, number: int) -> None:
        """Wait until the appends up to one with `number` are stored, apart from those that are refused now."""
        for stream in self.storing():
            await stream.wait_for(number)
