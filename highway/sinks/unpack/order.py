"""Preserve the order of a topic's readings when each reading is stored as a separate message.

The last stored reading counts as the current value. For entries with `alarm_time: arrival`, the readings of one message
are therefore sorted. A reading is marked as late if a newer source message may have been unpacked before it. Source
messages are compared by commit time, which never decreases.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial

from highway.broker.core import Core
from highway.broker.devices import MAX_TOPICS
from highway.broker.extensions.bridge_properties import IS_LATE
from highway.descriptions import Description
from highway.foundations.record_fields import COMMIT_MS, PAYLOAD
from highway.readings.bad_messages import BadMessageError, BadMessages, may_be_caused_by_message
from highway.readings.decoding import parse_payloads, timestamps_in
from highway.storage import Record

from .origins import Origin
from .readings import ReadingKind
from .writer import Routed


class LateReadings:
    """Finds the readings that one sink stores out of order, as after a retry or a seek."""

    def __init__(self, core: Core) -> None:
        self._newest_ms = core.devices.unpacked_ms
        self._started_ms = core.time.now_ms()  # an earlier run or another node may have unpacked up to this time

    def mark(self, routed: list[Routed], origin: Origin, commit_ms: int) -> None:
        """Mark the late readings of a source message, in place in `routed`.

        Readings that a gateway has forwarded need no mark, because the gateway determines their order.
        """
        newest_ms = self._newest_ms
        for row, (route, reading) in enumerate(routed):
            known_ms = newest_ms.get(reading.topic_name, 0)
            if known_ms <= commit_ms and self._started_ms <= commit_ms and (known_ms or len(newest_ms) < MAX_TOPICS):
                newest_ms[reading.topic_name] = commit_ms
            elif not origin.is_forwarded:
                routed[row] = route, reading._replace(marks=reading.marks + IS_LATE)


def sort_by_timestamp(
    routed: list[Routed], description_of: Callable[[str], Description], arrival_ms: int, bad: BadMessages
) -> None:
    """Sort the readings of each topic with `alarm_time: arrival` in place. Undated readings use `arrival_ms`.

    Raises BadMessageError.
    """
    if len({reading.topic_name for _, reading in routed}) == len(routed):
        return
    rows_by_topic: defaultdict[bytes, list[int]] = defaultdict(list)
    for row, (_, reading) in enumerate(routed):
        if reading.kind is ReadingKind.VALUES:
            rows_by_topic[reading.topic_name].append(row)
    for rows in rows_by_topic.values():
        route, _ = routed[rows[0]]
        assert route.feed is not None
        if len(rows) > 1 and (description := description_of(route.feed.log.name)).by_arrival:
            ordered = _oldest_first([routed[row] for row in rows], description, arrival_ms, bad)
            for row, one in zip(rows, ordered, strict=True):
                routed[row] = one


def _oldest_first(routed: list[Routed], description: Description, arrival_ms: int, bad: BadMessages) -> list[Routed]:
    records = [(0, 0, arrival_ms, reading.topic_name, b"", reading.payload) for _, reading in routed]
    try:
        times = _timestamps_of(records, description)
    except Exception as error:
        if may_be_caused_by_message(error):
            _, found = bad.sift("", records, partial(_timestamps_of, description=description), description)
            if found:
                raise BadMessageError(found[0].reason) from None
        raise
    return [routed[row] for row in sorted(range(len(routed)), key=lambda row: times[row] or arrival_ms)]


def _timestamps_of(records: Sequence[Record], description: Description) -> Sequence[int | None]:
    contents = parse_payloads([record[PAYLOAD] for record in records])
    return timestamps_in(contents, description.time_keys, [record[COMMIT_MS] for record in records])
