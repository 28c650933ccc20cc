"""Judge what retention deletes and keeps in a cluster. See `tests.broker.model.untuned.keeping` for the rule.

The room is a tenth of the servers' free store, without their reserve. The bounds are coarser than a single broker's:
all logs count as awaited when a deletion is judged, and one awaited message lets its log keep everything.
"""

from highway.jetstream.names import LOG_PREFIX, log_of
from tests.broker.model.untuned import sizes
from tests.broker.model.untuned.keeping import SHARE_OF_FREE, days_of
from tests.broker.model.untuned.layout import DAY_S
from tests.jetstream.model.streams import Stream

_SHARE_OF_RESERVE = 8  # logs leave an eighth of a small store free
_LEAST_KEPT = 0.75  # of a size limit, which deletes an eighth more than it must, in runs of messages


class ClusterKeeping:
    def __init__(self, harness, awaited, patches):
        self._harness, self._world, self._awaited = harness, harness.world, awaited
        self._other_bytes, self._most_bytes = sizes.OTHER_BYTES / harness.scale, harness.most_room_bytes
        self._messages = {}  # by the stream and the sequence number, if that stream message has records
        self._faults = []
        self.least_free_bytes = self._world.free_bytes
        delete = Stream.delete

        def judged(stream, is_doomed):
            if stream.config["name"].startswith(LOG_PREFIX):
                self._deleting(stream, list(filter(is_doomed, self._with_records(stream))))
            delete(stream, is_doomed)

        patches.setattr(Stream, "delete", judged)

    def appended(self, log, offset, message):
        messages = self._messages.setdefault(self._harness.place_of(log, offset), [])
        if message is not None:
            message.place = log, offset
            messages.append(message)

    def check(self):
        assert not self._faults, self._faults[0]
        self.least_free_bytes = min(self.least_free_bytes, self._world.free_bytes)

    def check_kept(self):
        unawaited = self.unawaited_logs()
        assert not unawaited, f"kept too long: nobody waits for the log {unawaited[0]}"

    def unawaited_logs(self):
        """Return the logs that are beyond their limits, although nobody waits for them."""
        places = (message.place for message in self._awaited() if message.place)
        awaited = {log for log, offset in places if self._harness.has_stored(log, offset)}
        return [log for log, stream in self._logs().items() if log not in awaited and self._is_beyond(log, stream)]

    def _is_beyond(self, log, stream):
        has_old = any(self._is_old(log, one, late_days=0.1) for one in self._with_records(stream))
        return has_old or _size_of(stream) > self._limit_of(log)

    def _deleting(self, stream, doomed):
        name = stream.config["name"]
        log = log_of(name)
        if not doomed:
            return
        if not self._is_old(log, doomed[-1]):
            left_bytes = _size_of(stream) - sum(one.size for one in doomed[:-1])
            if _size_of(stream) <= self._limit_of(log) or left_bytes < _LEAST_KEPT * self._limit_of(log):
                self._faults.append(f"deleted early: the log {log} up to its stream message {doomed[-1].sequence}")
        # A node's figure of the free store is some seconds old.
        self.least_free_bytes = min(self.least_free_bytes, self._world.free_bytes)
        reserve_bytes = (self._world.store_bytes or 0) / _SHARE_OF_RESERVE
        room = min(self._most_bytes, (self.least_free_bytes - reserve_bytes) / SHARE_OF_FREE)
        if sum(self._most_excess(*item) for item in self._logs().items()) > room:
            for message in (message for one in doomed for message in self._messages[name, one.sequence]):
                message.is_displaced = True

    def _most_excess(self, log, stream):
        old_bytes = sum(one.size for one in stream.messages.values() if self._is_old(log, one))
        return max(old_bytes, _size_of(stream) - _LEAST_KEPT * self._limit_of(log))

    def _logs(self):
        streams = self._world.streams.items()
        return {log_of(name): stream for name, stream in streams if name.startswith(LOG_PREFIX)}

    def _with_records(self, stream):
        return (one for one in stream.messages.values() if (stream.config["name"], one.sequence) in self._messages)

    def _limit_of(self, log):
        return self._other_bytes if log == "other" else float("inf")

    def _is_old(self, log, stream_message, late_days=0):
        return self._world.now_ms() - stream_message.ms >= (days_of(log) + late_days) * DAY_S * 1000


def _size_of(stream):
    return sum(one.size for one in stream.messages.values())
