"""Keep a node's retained messages consistent with the rest of the cluster.

The shared state is authoritative, because it orders the changes from all logs and nodes.

In a log with a `delay`, a retained message is first stored under a key that contains its offset. Each node starts
serving the message when the delay has passed: the change is then *due*. Only the oldest node stores a due change as the
topic's value. If every node did, a slow node could overwrite a newer value.
"""

from collections import deque
from collections.abc import Mapping
from itertools import takewhile

from highway.broker.core import Core, Puts
from highway.broker.logs.batch import Batch
from highway.broker.logs.feed import Feed
from highway.broker.message import Message
from highway.broker.publishing.retained import Retained
from highway.broker.publishing.retained_table import RetainedTable
from highway.broker.sessions.stored_format import decode_delayed, delayed_drop, delayed_put, read_retained, retained_put
from highway.foundations.coroutines import run, wait_for
from highway.foundations.stored_keys import RETAINED_MESSAGE
from highway.storage import PLACED

_SETTLE_S = 1.0  # interval for storing retained messages whose delay has passed


class SharedRetained(Retained):
    """One node's view of the retained messages. Call `follow` with each change that the engine reports."""

    def __init__(self, core: Core, feeds: Mapping[str, Feed], table: RetainedTable) -> None:
        assert core.storage.cluster is not None
        self._cluster = core.storage.cluster
        self._feeds = feeds
        self._changes: dict[bytes, dict[str, deque[Message]]] = {}  # delayed retained messages, by topic and log
        self._due_to: dict[str, int] = {}  # by log: the offset of the newest retained message whose delay has passed
        self._due: set[bytes] = set()  # topics with a new retained message to store, now that its delay has passed
        self._stale: set[bytes] = set()  # topics whose stored value has changed
        self._is_settling = False
        super().__init__(core, feeds, table)

    def _add_delayed(self, message: Message, feed: Feed | None) -> None:
        self._changes.setdefault(message.topic_name, {}).setdefault(message.log, deque()).append(message)
        self._set_when_due(message, feed)

    def _delayed_puts(self, batch: Batch) -> Puts:
        changes = batch.retained_changes
        batch.set_retained_changes([])  # the engine reports the changes to `follow` once they are stored
        first = self._feeds[changes[0].log].log.log_end_offset
        puts = [delayed_put(message, message.log, message.offset - first) for message in changes]
        return [(PLACED + key, value) for key, value in puts]

    def _delayed_places(self, topic_name: bytes) -> list[tuple[str, int]]:
        if topic_name not in self._changes:
            return []
        return [(one.log, one.offset) for changes in self._stored_changes(topic_name) for one in changes]

    def follow(self, key: bytes, value: bytes | None) -> None:
        """Apply a stored change to a retained message (key `r/`) or a delayed retained message (key `d/`)."""
        if key.startswith(RETAINED_MESSAGE):
            if not self._stale:
                # Defer `_refresh`, so that the feed can deliver the message first. Delivery usually calls `set`, which
                # records the message together with its offset. `_refresh` handles the remaining topics.
                self._core.scheduler.call_soon(self._refresh)
            self._stale.add(key[2:])
        elif value is not None:
            log, offset, message = decode_delayed(key, value)
            self._add_delayed(message._replace(log=log, offset=offset), self._feeds.get(log))

    def _refresh(self) -> None:
        while self._stale:
            topic_name = self._stale.pop()
            self._make_visible(self._last_due(topic_name) or read_retained(self._core.storage.meta, topic_name))

    def set(self, message: Message, *, is_stored: bool = True) -> None:
        topic_name = message.topic_name
        if is_stored:
            self._stale.discard(topic_name)
            super().set(self._last_due(topic_name) or message)
            return
        self._due_to[message.log] = max(message.offset, self._due_to.get(message.log, -1))
        if (due := self._last_due(topic_name)) is not None:
            self._make_visible(due)
            self._due.add(topic_name)
            self._settle_later()

    def _follows(self, message: Message, before: Message) -> bool:  # noqa: ARG002
        """Let `message` replace the retained message `before`, whatever their offsets.

        In a cluster, a newer message can have a lower offset while its topic moves to another log.
        """
        return True

    def _make_visible(self, message: Message) -> None:
        """Set a topic's retained message in memory.

        If an equal message is already in memory, keep that message. It may have a log offset that `message` lacks.
        """
        before = self._core.retained.get(message.topic_name)
        if before is None or retained_put(before) != retained_put(message):
            super().set(message)

    def _stored_changes(self, topic_name: bytes) -> list[deque[Message]]:
        """Return a topic's delayed retained messages, as one queue per log in offset order.

        First drop the messages whose temporary state keys have been deleted.
        """
        by_log, meta = self._changes.get(topic_name, {}), self._core.storage.meta
        for log, changes in list(by_log.items()):
            while changes and meta.get(delayed_drop(log, changes[0].offset)[0]) is None:
                # This message's state key has been deleted. The oldest keys are deleted first, so the loop can stop at
                # the first key that still exists.
                changes.popleft()
            if not changes:
                del by_log[log]
        if not by_log:
            self._changes.pop(topic_name, None)
        return list(by_log.values())

    def _is_due(self, change: Message) -> bool:
        return change.offset <= self._due_to.get(change.log, -1)

    def _last_due(self, topic_name: bytes) -> Message | None:
        if topic_name not in self._changes:
            return None
        due = [list(takewhile(self._is_due, changes)) for changes in self._stored_changes(topic_name)]
        return max((some[-1] for some in due if some), key=lambda one: (one.stored_ms, one.log), default=None)

    def _settle_later(self) -> None:
        if self._due and not self._is_settling:
            self._is_settling = True
            run(self._settle())

    async def _settle(self) -> None:
        """Call `_settle_due` periodically, until no topic is left in `_due`."""
        while self._due:
            await self._core.sleep(_SETTLE_S)
            with self._core.tasks.reporting("delayed retained messages"):
                await self._settle_due()
        self._is_settling = False

    async def _settle_due(self) -> None:
        if self._cluster.leads:
            # Catch up first. This node may have only just become the oldest, and its predecessor may have stored newer
            # retained messages.
            await wait_for(self._core.storage.when_current)
            topic_names, self._due = self._due, set()
            await self._core.for_each(topic_names, self._settle_topic)
        else:
            self._due = {topic_name for topic_name in self._due if self._last_due(topic_name)}

    def _settle_topic(self, topic_name: bytes) -> None:
        """Find the topic's newest message whose delay has passed, and store it as the retained message.

        Each delayed message has a temporary state key. Delete the keys of the chosen message and of older messages.
        """
        last = self._last_due(topic_name)
        if last is None:
            return

        def is_replaced(one: Message) -> bool:
            return self._is_due(one) or (one.log != last.log and one.stored_ms < last.stored_ms)

        earlier = [one for changes in self._stored_changes(topic_name) for one in takewhile(is_replaced, changes)]
        self._core.store([retained_put(last), *(delayed_drop(one.log, one.offset) for one in earlier)])
        self._stored_changes(topic_name)
        self._make_visible(last)  # this also enforces the limits on retained messages, and may delete the message
