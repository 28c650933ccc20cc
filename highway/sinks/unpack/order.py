"""Keep the readings of one message in timestamp order for entries with `alarm_time: arrival`.

Each reading becomes a message of its own, and the last one is current. Afterwards, nothing shows that they came together.
"""

from collections import defaultdict
from collections.abc import Callable

from highway.descriptions import Description
from highway.readings.decoding import parse_payloads, timestamps_in

from .readings import Kind
from .writer import Routed


def sort_by_timestamp(routed: list[Routed], description_of: Callable[[str], Description], arrival_ms: int) -> None:
    """Sort the values of each such topic in place. One without a valid timestamp counts at its arrival."""
    if len({reading.topic_name for _, reading in routed}) == len(routed):
        return
    rows_by_topic: defaultdict[bytes, list[int]] = defaultdict(list)
    for row, (_, reading) in enumerate(routed):
        if reading.kind is Kind.VALUES:
            rows_by_topic[reading.topic_name].append(row)
    for rows in rows_by_topic.values():
        route, _ = routed[rows[0]]
        assert route.feed is not None
        if len(rows) > 1 and (description := description_of(route.feed.log.name)).by_arrival:
            ordered = _oldest_first([routed[row] for row in rows], description, arrival_ms)
            for row, one in zip(rows, ordered, strict=True):
                routed[row] = one


def _oldest_first(routed: list[Routed], description: Description, arrival_ms: int) -> list[Routed]:
    contents = parse_payloads([reading.payload for _, reading in routed])
    times = timestamps_in(contents, description.time_keys, [arrival_ms] * len(routed))
    return [routed[row] for row in sorted(range(len(routed)), key=lambda row: times[row] or arrival_ms)]
