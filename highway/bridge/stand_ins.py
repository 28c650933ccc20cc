"""Which of a bridge's incoming filters need no subscription of their own at a third-party broker.

Such a broker may send one copy of a message for each matching subscription, and the copies have no identity. So the
bridge leaves a filter out while another one *stands in* for it: one that covers its topics with at least its QoS, and
isn't refused. Never raise the QoS of a wider filter for that. Its messages would then wait in the session during an
outage, and could push the commands out of a limited queue.
"""

import re
from collections.abc import Mapping, Sequence

from highway.mqtt.topics import intersection

_AWS_ENDPOINT = re.compile(r"\.iot\.[\w-]+\.amazonaws\.com", re.IGNORECASE)


def covers(wide: str, narrow: str) -> bool:
    """Return whether `wide` matches all topics of `narrow`."""
    # The first test is a shortcut, because a bridge may have hundreds of filters, and each pair is compared.
    return narrow.startswith(_fixed_start(wide)) and intersection(wide.encode(), narrow.encode()) == narrow.encode()


def _fixed_start(topic_filter: str) -> str:
    """Return the levels before the first wildcard."""
    return topic_filter.partition("+")[0].removesuffix("#").removesuffix("/")


def find_stand_ins(filters: Mapping[str, int], addresses: Sequence[str]) -> dict[str, set[str]]:
    """Return, for each filter, the others that bring all of its messages. `filters` has the QoS of each filter."""
    if any(map(_AWS_ENDPOINT.search, addresses)):  # AWS IoT Core sends retained messages only for exact filters
        return {one: set() for one in filters}
    return {one: _stand_ins_of(one, filters) for one in filters}


def _stand_ins_of(topic_filter: str, filters: Mapping[str, int]) -> set[str]:
    qos = filters[topic_filter]
    covering = {wide for wide in filters if filters[wide] >= qos and covers(wide, topic_filter)}
    # At AWS IoT Core, `a/#` doesn't match `a`. Its address may be a custom domain, so no broker is trusted with that.
    return {wide for wide in covering - {topic_filter} if wide.count("/") <= topic_filter.count("/")}
