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
    (b"jobs/for/+", "orders", Durability.BALANCED),
    (b"reply/+", "reply", Durability.BALANCED),
    (b"late/own/+", "slow", Durability.BALANCED),
    (b"late/+", "late", Durability.BALANCED),
    (b"#", "other", Durability.SAFE),
)
LOGS = tuple(log for _, log, _ in ENTRIES)
# In some runs, these entries come first. Those below BOXES have a mailbox, and each device uses all of them.
BOXES, COMMAND_LIFE_S = "box/#", 100
BOX_ENTRIES = (
    (b"box/+/set", "box_safe", Durability.SAFE),
    (b"box/+/led", "box_fast", Durability.FAST),
    (b"box/#", "box_balanced", Durability.BALANCED),
)
BOX_LOGS = tuple(log for _, log, _ in BOX_ENTRIES)
RECEIPT_ENTRY = (b"$highway/receipts/#", "receipts", Durability.BALANCED)
FAST_LOGS = {log for _, log, durability in (*ENTRIES, *BOX_ENTRIES) if durability == Durability.FAST}
SAFE_LOGS = {log for _, log, durability in (*ENTRIES, *BOX_ENTRIES) if durability == Durability.SAFE}
OTHER = "other"  # in some runs, it has a built-in retention of RETENTION_S
PER_TOPIC = {"own": 2, "orders": 100, "reply": 100, "slow": 100}  # the third topic of `own` finds the entry full
SHORT_LIVED, RETENTION_S = ("own", "settings", "reply"), 60
DELAYS_MS = {"late": 3000, "slow": 3000}
# What an operator may change them to, as (log, seconds).
OTHER_DELAYS = (("late", 0), ("late", 20), ("late", 3), ("slow", 0), ("slow", 20), ("jobs", 3), ("jobs", 0))
# Entries that an operator may put before the others, and remove again, as (filter, log). None removes a usual entry.
MOVES = (
    ("fleet/0/cmd", "settings"),
    ("fleet/1/#", "other"),
    ("fleet/+/set", "commands"),
    ("own/0", "jobs"),
    ("jobs/+", "settings"),
    ("all", "readings"),
    ("late/+", None),
    ("late/own/+", None),
    ("late/0", "commands"),
    ("fleet/2/cmd", "late"),
    ("jobs/pay", "late"),
    ("reply/+", None),
    ("$aws/0/#", "commands"),
)

COMMANDS = ("fleet/0/cmd", "fleet/1/cmd", "fleet/2/cmd")
JOBS = ("jobs/new", "jobs/pay", "jobs/for/0")
LATE = ("late/0", "late/1", "late/own/0")
TOPICS = (
    *COMMANDS,
    *("fleet/0/set", "fleet/1/set", "fleet/1/temp", "own/0", "own/1", "own/2", "all", "reply/0"),
    *("$aws/0/cmd", "$aws/1"),
    *JOBS,
    *LATE,
)
GROWING = ("reply", "jobs/for", "late/own")  # each further level below these is a topic with a log of its own

SHARE = "$share/team/jobs/#"
TEMP = "temp"  # its session ends with its connection
WORKERS = ("clerk", "trainee", TEMP)
# Only this client replays. Each replay gets its own copies, so its filters don't overlap.
VIEWER = "viewer"
FILTERS = {
    "door": ("fleet/0/cmd", "fleet/0/set", "own/0", "all", "$aws/0/cmd", "fleet/0/#", "late/0"),
    "pump": ("fleet/1/#", "fleet/1/cmd", "+/1", "all", "$aws/#", "reply/+"),
    "lamp": ("fleet/2/cmd", "own/2", "+/2/+", "all", "late/#", "+/0/cmd"),
    "archive": ("fleet/#", "own/+", "#", "$aws/#", "late/+"),
    "monitor": ("fleet/+/cmd", "fleet/#", "jobs/#", "reply/#", "late/own/+"),
    VIEWER: ("fleet/#", "own/+", "all", "reply/#", "late/#", "$aws/#"),
    "clerk": (SHARE, "all"),
    "trainee": (SHARE, "fleet/0/cmd"),
    TEMP: (SHARE,),
    "north": ("fleet/0/#", "fleet/0/cmd", "fleet/0/+", "fleet/0/set"),
    "south": ("fleet/1/#", "fleet/1/cmd", "fleet/1/+", "fleet/1/set"),
}
# These clients each have a listener of their name, with this topic prefix. They all send the id TENANT, and so have
# equal ids and filters. In some runs, TEMP is among them. Elsewhere, the model knows only the full topics.
PREFIXES = {"north": "fleet/0/", "south": "fleet/1/", TEMP: "jobs/"}
TENANT = "tenant"

# The clients that ask for commands, with their filters. The last one has a wrong name.
PERSISTENT_DEVICE = "relay"
DEVICE_FILTERS = {
    "valve": ("box/valve/#", "box/valve/set"),
    PERSISTENT_DEVICE: ("box/relay/#",),
    "stranger": ("box/valve/#", "box/relay/+"),
}
BOX_TOPICS = tuple(f"box/{name}/{level}" for name in ("valve", PERSISTENT_DEVICE) for level in ("set", "led", "fw"))
BROADCASTS = ("cast", "fleet/cast")  # ordinary topics in two logs, to which each device subscribes too
MAX_RESENT = 6  # the controller gives up older commands
BOX_DENIALS = (
    ("subscribe", "box/valve/set", None),
    ("subscribe", "box/relay/#", None),
    ("subscribe", "box/+/fw", None),
)
# Filters of one client, as (client, wide filter, a filter that it covers).
COVERED = (
    ("door", "fleet/0/#", "fleet/0/cmd"),
    ("pump", "fleet/1/#", "fleet/1/cmd"),
    ("lamp", "+/2/+", "fleet/2/cmd"),
    ("archive", "#", "own/+"),
    ("archive", "#", "late/+"),
    ("monitor", "fleet/#", "fleet/+/cmd"),
)

# What the access rules may deny, as (permission, filter, client or None for all, *filters that stay allowed).
DENIALS = (
    ("replay", "fleet/1/cmd", None),
    ("subscribe", "fleet/1/cmd", None),
    ("subscribe", "fleet/0/cmd", "door"),
    ("subscribe", "own/2", None),
    ("subscribe", "own/0", None),
    ("subscribe", "jobs/pay", "trainee"),
    ("subscribe", "jobs/#", "clerk"),
    ("subscribe", "$aws/#", "pump"),
    ("subscribe", "$aws/1", None),
    ("replay", "reply/#", None),
    *(("subscribe", wide, client, narrow) for client, wide, narrow in COVERED),
)


@cache
def matches(topic_filter, topic):
    return naive_matches(topic_filter.removeprefix("$share/team/").encode(), topic.encode())


@cache
def covers(wide, narrow):
    """Return whether a filter matches all that another filter or a topic does."""
    narrow = narrow.removeprefix("$share/team/")
    return all(matches(wide, narrow.replace("+", "?").replace("#", rest)) for rest in ("?", "?/?/?/?"))
