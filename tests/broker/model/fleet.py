"""The topics, logs and clients of the model. They are few, so that they meet often."""

from functools import cache

from highway.storage import Durability
from tests.broker.naive_matcher import naive_matches

ENTRIES = (
    (b"fleet/+/cmd", "commands", Durability.SAFE),
    (b"fleet/+/set", "settings", Durability.BALANCED),
    (b"fleet/#", "readings", Durability.FAST),
    (b"own/+", "own", Durability.BALANCED),
    (b"jobs/new", "jobs", Durability.BALANCED),
    (b"#", "other", Durability.SAFE),
)
PER_TOPIC = {"own": 2}  # the third topic finds the entry full
SHORT_LIVED, RETENTION_S = ("own", "settings"), 60
# Entries that an operator may put before the others, and remove again, as (filter, log).
MOVES = (
    ("fleet/0/cmd", "settings"),
    ("fleet/1/#", "other"),
    ("fleet/+/set", "commands"),
    ("own/0", "jobs"),
    ("jobs/+", "settings"),
    ("all", "readings"),
)

COMMANDS = ("fleet/0/cmd", "fleet/1/cmd", "fleet/2/cmd")
JOBS = ("jobs/new", "jobs/pay")
TOPICS = (*COMMANDS, "fleet/0/set", "fleet/1/set", "fleet/1/temp", "own/0", "own/1", "own/2", *JOBS, "all")

SHARE = "$share/team/jobs/#"
WORKERS = ("clerk", "trainee")
# Only this client uses replay options. Each such subscription gets its own copies, so its filters don't overlap.
VIEWER = "viewer"
FILTERS = {
    "door": ("fleet/0/cmd", "fleet/0/set", "own/0", "all"),
    "pump": ("fleet/1/#", "fleet/1/cmd", "+/1", "all"),
    "lamp": ("fleet/2/cmd", "own/2", "+/2/+", "all"),
    "archive": ("fleet/#", "own/+", "#"),
    "monitor": ("fleet/+/cmd", "fleet/#", "jobs/#"),
    VIEWER: ("fleet/#", "own/+", "all"),
    "clerk": (SHARE, "all"),
    "trainee": (SHARE, "fleet/0/cmd"),
}

# What the access rules may deny, as (right, topic, client or None for all).
DENIALS = (
    ("replay", "fleet/1/cmd", None),
    ("subscribe", "fleet/1/cmd", None),
    ("subscribe", "fleet/0/cmd", "door"),
    ("subscribe", "own/2", None),
    ("subscribe", "jobs/pay", "trainee"),
)


@cache
def matches(topic_filter, topic):
    return naive_matches(topic_filter.removeprefix("$share/team/").encode(), topic.encode())
