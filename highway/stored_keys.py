"""Every prefix of a key in the stored state, with its properties.

A new kind of key gets a line here, and its module imports the prefix. That module describes the rest of the key, and the
value. A prefix that a release has stored keeps its meaning for ever, and so stays in the table.
`highway.erasure.state` must say what an erasure does with the new keys.

A prefix is one character and a slash, because the engines group keys by their first two bytes.
"""

from enum import Flag, auto
from typing import NamedTuple

# The names of the logs that hold histories begin with this. The name of an operator's log can't begin with "_".
HISTORY_LOG_PREFIX = "_history-"


class Trait(Flag):
    """A property of a kind of key, on which an engine or a migration acts."""

    NONE = 0
    # The client id follows the prefix. In a cluster the key moves with its client, and only that client's node has it.
    OF_CLIENT = auto()
    # Every persistent session has such keys, so the embedded engine compresses them in memory.
    PACKED = auto()
    # In a cluster, the order of the messages in their log decides which value is the last.
    IN_LOG_ORDER = auto()
    # An engine stores it for itself, so a migration neither copies nor compares it.
    OF_ENGINE = auto()
    # A broker without messages and sessions has it too, so a migration takes such a target for empty.
    OF_NEW_BROKER = auto()


class Kind(NamedTuple):
    """The keys with one prefix."""

    prefix: bytes
    words: str  # for operators; the parts of the key after the prefix, which NUL separates, replace the braces
    traits: Trait


TABLE: list[Kind] = []


def _add(prefix: bytes, words: str, traits: Trait = Trait.NONE) -> bytes:
    """Add a kind to the table. Return its prefix as plain bytes, which cost no more to use than a literal."""
    TABLE.append(Kind(prefix, words, traits))
    return prefix


# Sessions, groups and retained messages: `broker.sessions.stored_format`.
SESSION = _add(b"s/", "session of {}", Trait.OF_CLIENT | Trait.PACKED)
SUBSCRIPTION = _add(b"u/", "subscription of {} to {}", Trait.OF_CLIENT | Trait.PACKED)
POSITION = _add(b"p/", "position of {} in log {}", Trait.OF_CLIENT | Trait.PACKED)
IN_FLIGHT = _add(b"o/", "message in flight to {}", Trait.OF_CLIENT)
UNRELEASED = _add(b"q/", "QoS 2 packet id of {}", Trait.OF_CLIENT)
GROUP_POSITION = _add(b"g/", "position of {} in log {}")
GROUP_HISTORY = _add(b"h/", "history of {} in log {}")
RETAINED_MESSAGE = _add(b"r/", "retained message of {}", Trait.IN_LOG_ORDER)
DELAYED_RETAINED = _add(b"d/", "delayed retained message of log {}")

# `broker.publishing`
WILL = _add(b"w/", "will of {}", Trait.OF_CLIENT)  # `wills`
PRODUCER = _add(b"i/", "sequences of a producer in log {}")  # `requests`

# `broker.logs`
ENTRIES = _add(b"e/", "topic entries of the last run", Trait.OF_NEW_BROKER)  # `topic_logs`, `routing_epochs`, `delays`
LOG_ORIGIN = _add(b"a/", "first offset of log {}")  # `topic_logs`
LOG_FLOOR = _add(b"n/", "end of the logs that were removed")  # `topic_logs`
REMOVED_LOG = _add(b"N/", "record of a removed log")  # `removed_logs`
FORMER_LOG = _add(b"f/", "note of older topics in log {}")  # `former_logs`
MESSAGE_COPY = _add(b"k/", "kept message of log {}")  # `message_copies`
HARMLESS_GAP = _add(b"K/", "note of harmless deletions in log {}")  # `harmless_gaps`

# `broker.extensions`
GENERATIONS = _add(b"G/", "generation of the logs", Trait.OF_NEW_BROKER)  # `generations`
BOOKMARK_SECRET = _add(b"T/", "secret of bookmarks")  # `bookmarks`

# `broker.access`
BAN = _add(b"x/", "ban of {} {}")  # `bans`
STORED_USER = _add(b"Y/", "stored user {}")  # `stored_users`
USED_SECRET = _add(b"y/", "secret that user {} has used")  # `stored_users`

# Groups in a cluster: `broker.cluster.claims`. A migration converts the claims to positions of groups.
COMPARED = _add(b"c/", "shared {} of log {}", Trait.OF_ENGINE)
SETTLED = _add(b"j/", "settled messages of a group")

# Alarms.
SILENCE_ALARM = _add(b"A/", "alarm of a silent sensor")
DEVICE_LIST = _add(b"I/", "known or forgotten devices", Trait.OF_NEW_BROKER)  # `alarms.silence`
UPTIME = _add(b"L/", "times at which sensors could be heard")
VALUE_ALARMS = _add(b"V/", "state of the alarms on values")  # `alarms.values`
GATEWAY_ALARMS = _add(b"W/", "state of the alarms of gateways")  # `alarms.gateways`
ACKNOWLEDGEMENT = _add(b"Q/", "acknowledgement of an alarm")  # `alarms.acknowledgements`
MUTE = _add(b"M/", "mute of alarms")  # `alarms.mutes`

# `broker.stored_descriptions`
DESCRIPTION = _add(b"E/", "field descriptions of log {}", Trait.OF_NEW_BROKER)

# Health.
RECENT_LOSS = _add(b"J/", "record of lost data")  # `broker.recent_losses`
HEALTH_RECEIPT = _add(b"O/", "record of a notified health problem")  # `server.health.receipts`

# `server.history_holds`
HISTORY_LIMITS = _add(b"X/", "accepted limits of the history of log {}", Trait.OF_NEW_BROKER)

# `history.ends`
HISTORY_END = _add(b"Z/", "end of the history of log {}", Trait.OF_NEW_BROKER)

# `history.writer`
HISTORY_MARK = _add(b"z/", "copy of the last mark in the history of log {}")

# Bridges and sinks: `forwarding.positions`.
FORWARDING_POSITION = _add(b"b/", "position of bridge or sink {}")
FORWARDING_REFUSALS = _add(b"B/", "refused or notified messages of bridge or sink {}")
NOTIFICATIONS = _add(b"H/", "reminder or held notification of sink {}")  # `sinks.notify.unsent`
SPARKPLUG_BIRTHS = _add(b"S/", "birth certificates that sink {} has read")  # `sinks.unpack.births`

# `bridge`
BRIDGE_FETCHED = _add(b"C/", "bookmarks or refused message of bridge {}")  # `bookmarks`, `set_aside`
BRIDGE_SENT_VALUES = _add(b"R/", "retained values that bridge {} has sent")  # `remote_values`
BRIDGE_FETCHED_VALUE = _add(b"v/", "retained value that bridge {} has fetched on {}")  # `value_records`
BRIDGE_OUTDATED = _add(b"U/", "outdated retained values of bridge {}")  # `retained_refresh`

# The engines, and `migration`. The prefixes with NUL are exceptions to the form.
TIME_KEYS = _add(b"t/", "time of earlier runs", Trait.OF_ENGINE)  # `storage.log.broker_runs` and `commit_time`
MIGRATION_MARK = _add(b"m/", "mark of highway migrate", Trait.OF_ENGINE)
REFUSED_DAMAGE = _add(b"\0refused/", "note of damage in log {}")  # `storage.log.faults`
REPAIR = _add(b"\0repair", "mark of a repair")  # it is only ever deleted, which makes the engine write a snapshot
BLOCK_COPY = _add(b"\0block", "copy of a block")  # only in the journal: `storage.journal.format`

# Only earlier releases have stored these: `broker.upgrades` and `bridge.upgrades`.
OLD_PRODUCER = _add(b"P/", "sequences of a producer in log {}")
OLD_TOPIC_NOTE = _add(b"F/", "note that log {} stores topic {}")
OLD_BRIDGE_QUEUE = _add(b"D/", "queued message of bridge {}")


def prefixes_with(trait: Trait) -> tuple[bytes, ...]:
    """Return the prefixes of the kinds that have a trait."""
    return tuple(kind.prefix for kind in TABLE if trait in kind.traits)


def kind_of(key: bytes) -> Kind | None:
    """Return the kind of a key, or None if the table lacks its prefix."""
    return next((kind for kind in TABLE if key.startswith(kind.prefix)), None)


def describe(key: bytes) -> str:
    """Return what a key stands for, in words for an operator."""
    kind = kind_of(key)
    if kind is None:
        return "unknown key"
    parts = key.removeprefix(kind.prefix).decode(errors="replace").split("\0")
    return kind.words.format(*parts, "", "")  # a key may have fewer parts than the words have braces
