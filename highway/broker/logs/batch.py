"""The messages of one turn, on their way from the publishers through a log to its live readers."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from highway.broker.message import Message
from highway.mqtt import PublishColumns
from highway.storage import Columns, Record, pick

if TYPE_CHECKING:
    from .router import Route

# A message in a backlog: (offset, order of arrival, the record or None). A plain tuple, because a NamedTuple takes twice
# the time.
type BacklogEntry = tuple[int, int, Record | None]


class Batch(PublishColumns):
    """Messages as columns (parallel lists).

    `AppendBuffer` collects the messages of all logs, and then creates one batch for each log, with consecutive offsets.

    `flags` are those of the stored record: QoS, RETAIN, and whether `properties` begin with the publisher.
    `retained_by` has the client id of the publisher for each message with RETAIN, by index. The offsets and
    `retained_changes`, the retained messages that the batch sets or deletes, are known once the batch is appended.
    """

    __slots__ = ("base_offset", "orders", "retained_by", "retained_changes", "times")

    routes: list[Route]

    def __init__(self) -> None:
        super().__init__()
        self.base_offset = 0
        self.orders: Sequence[int] = ()  # the arrival order of each message, set when the batch is appended
        self.times: Sequence[int] = ()  # commit times, once the batch is visible
        self.retained_by: dict[int, str] = {}
        self.retained_changes: list[Message] = []

    @property
    def end_offset(self) -> int:
        return self.base_offset + len(self.payloads)

    def append(self, route: Route, flags: int, properties: bytes, payload: bytes) -> None:
        self.routes.append(route)
        self.flags.append(flags)
        self.properties.append(properties)
        self.payloads.append(payload)

    def extend(
        self, routes: Sequence[Route], flags: Sequence[int], properties: Sequence[bytes], payloads: Sequence[bytes]
    ) -> None:
        self.routes += routes
        self.flags += flags
        self.properties += properties
        self.payloads += payloads

    def note_retained(self, index: int, client_id: str) -> None:
        """Note the publisher of a message with RETAIN."""
        self.retained_by[index] = client_id

    def set_orders(self, orders: Sequence[int]) -> None:
        """Give each message its order of arrival."""
        self.orders = orders

    def set_base_offset(self, offset: int) -> None:
        self.base_offset = offset

    def set_commit_ms(self, commit_ms: int) -> None:
        self.times = [commit_ms] * len(self.payloads)

    def set_retained_changes(self, changes: list[Message]) -> None:
        self.retained_changes = changes

    @classmethod
    def of_retained(cls, message: Message) -> Batch:
        """Return a placeholder batch that sets a retained message once the message's offset becomes visible."""
        batch = cls()
        batch.base_offset = message.offset
        batch.payloads.append(message.payload)
        batch.retained_changes.append(message)
        return batch

    def select(self, indexes: Sequence[int]) -> Batch:
        """Return a new batch with the messages at `indexes`, which must be in ascending order.

        Its offsets are not set.
        """
        part = Batch()
        part.routes = [self.routes[index] for index in indexes]
        part.flags = [self.flags[index] for index in indexes]
        part.properties = [self.properties[index] for index in indexes]
        part.payloads = [self.payloads[index] for index in indexes]
        if self.orders:
            part.orders = pick(self.orders, indexes)
        if self.retained_by:
            part.retained_by = {
                n: self.retained_by[index] for n, index in enumerate(indexes) if index in self.retained_by
            }
        return part

    def topic_names(self) -> list[bytes]:
        return [route.topic_name for route in self.routes]

    def columns(self, indexes: Sequence[int]) -> Columns:
        """Return the messages at `indexes` as storage columns. The batch must be visible."""
        offsets, topics = range(self.base_offset, self.end_offset), self.topic_names()
        return Columns(offsets, self.flags, self.times, topics, self.properties, self.payloads).select(indexes)

    def record(self, index: int) -> Record:
        """Return the message at `index` as a storage record. The batch must be visible."""
        offset, topic_name = self.base_offset + index, self.routes[index].topic_name
        return offset, self.flags[index], self.times[index], topic_name, self.properties[index], self.payloads[index]

    def listed(self, indexes: Sequence[int]) -> list[BacklogEntry]:
        """Return the messages at `indexes` as backlog entries. The batch must be visible."""
        return [(self.base_offset + index, self.orders[index], self.record(index)) for index in indexes]
