"""The topics of a site, its topic entries, and which logs the manual allows for a topic."""

from typing import NamedTuple

from tests.broker.model.fleet import matches

TOPICS = ("s/0/a", "s/0/b", "s/1/a", "s/1/b")
EVERYTHING = "s/#"
FILTERS = (EVERYTHING, "s/0/#", "s/1/#", "s/+/a", "s/+/b", "s/0/a", "s/7/#")
LOGS = ("north", "south", "east", "west")
RETENTION_S = 60
SHARE = "$share/team/s/#"
EVENTS = "$highway/connections/"
BOXES, RECEIPT_PREFIX = "box/#", "$highway/receipts/"
BOX_DEVICES = ("heater", "vent")
BOX_TOPICS = ("box/heater/set", "box/heater/firmware", "box/vent/set")
BOX_LOGS = ("commands", "orders")
NUMBERING = ("highway-producer", "highway-sequence")  # the user properties that no subscriber may see
COMMAND_LIFE_S = 86_400  # longer than any run

# Nobody may publish on SECRET, and GUEST may read only GUEST_FILTER. Either the access rules or a plugin say so.
SECRET, GUEST, GUEST_FILTER = "secret", "guest", "s/0/#"
HELPER = "helper"  # it lacks the `replay` permission
LARGE_BYTES, SMALL_PACKET_BYTES = 300, 200  # a large payload, and a Maximum Packet Size that all small ones fit
HEADER_BYTES = 13  # of a PUBLISH of that size with MQTT 5 and QoS 1 or 2, on one of TOPICS, without properties


class Entry(NamedTuple):
    topic_filter: str
    log: str
    durability: str = "BALANCED"
    cleanup: str = "keep"  # "delete" after RETENTION_S, or "compact"
    max_logs: int = 0  # with `per_topic`; otherwise 0


# The operator never edits these entries.
STATUS = Entry("status/+", "status")
CONNECTIONS = Entry(f"{EVENTS}#", "connections")
RECEIPTS = Entry(f"{RECEIPT_PREFIX}#", "receipts")
OTHER = Entry("#", "other", "SAFE", "delete")
DOLLAR = Entry("$#", "_dollar")  # takes the place of OTHER if `unmatched` is `reject`


def takers(entries, topic):
    """Return the entries that may store a topic: the first that matches, and those to which a full one passes it on."""
    found = []
    for entry in entries:
        if matches(entry.topic_filter, topic):
            found.append(entry)
            if not entry.max_logs or entry.max_logs >= len(TOPICS):
                break
    return found


def logs_for(entries, topic):
    return [f"{entry.log}/{topic}" if entry.max_logs else entry.log for entry in takers(entries, topic)]


def has_log_for_sure(entries, topic):
    return any(not entry.max_logs or entry.max_logs >= len(TOPICS) for entry in takers(entries, topic))
