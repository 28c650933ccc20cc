"""The configuration of the ledger's site, as data that edits can copy and compare."""

from dataclasses import dataclass, field
from typing import NamedTuple

from highway.config.files.units import parse_duration

DAY_S = 86_400
BUILT_IN_RETENTION_S = 7 * DAY_S
EDITED_LEVELS = ("plant", "jobs", "meter")  # the first topic levels of the entries whose limits are edited
MAILBOX = "commands/%c/#"
JOB_FILTERS = ("jobs/print/a", "jobs/print/+", "jobs/#")  # from narrow to wide
PLANT_FILTERS = ("plant/oven", "plant/#")  # those of bridges and sinks, likewise
SINK_KINDS = ("http", "influxdb", "parquet", "unpack")
LOW_BYTES, LOW_MAX_BYTES = 64 * 1024, 2 * 1024 * 1024
LOW_SIZE = f"{LOW_BYTES}B"  # the only `retention_bytes` of this site


class Reader(NamedTuple):
    """A bridge, sink or named group. Its role, the key in `Layout.readers`, survives a rename."""

    kind: str  # "bridge", "group" or one of SINK_KINDS
    name: str
    topic_filter: str = PLANT_FILTERS[1]

    @property
    def full_name(self):
        return f"$share/{self.name}/{self.topic_filter}" if self.kind == "group" else self.name

    @property
    def key(self):
        return f"{self.noun.removesuffix('s')}s.{self.name}"

    @property
    def noun(self):
        """The command that manages it."""
        return {"bridge": "bridge", "group": "groups"}.get(self.kind, "sink")


def seconds_of(entry, key):
    """Return a duration of a topic entry; None if the entry doesn't have the key."""
    return parse_duration(entry[key]) // 1000 if key in entry else None


@dataclass
class Layout:
    entries: dict  # the keys of each topic entry, by the first level of its topics
    readers: dict  # by role
    max_bytes: int | None = None
    limits: dict = field(default_factory=dict)  # the section `limits`
    idle_sink: str | None = "idle1"  # its name; it is paused, and its topic gets no message, unlike the rest of its log

    @classmethod
    def first(cls, sink_kinds, groups):
        entries = {
            "plant": {},
            "jobs": {},
            "meter": {"history": "1y"},
            "commands": {"mailbox": MAILBOX, "expires_after": "7d"},
            "camera": {},
            "decoded": {},
            "canary": {"retention_bytes": LOW_SIZE},
        }
        readers = {kind: Reader(kind, f"{kind}1") for kind in ("bridge", *sink_kinds)}
        readers |= {role: Reader("group", f"{role}1", JOB_FILTERS[1]) for role in groups}
        return cls({level: {"log": f"{level}1", **keys} for level, keys in entries.items()}, readers)

    @property
    def has_mailbox(self):
        return "mailbox" in self.entries["commands"]

    @property
    def logs(self):
        return {entry["log"]: entry for entry in self.entries.values()}

    @property
    def edited_logs(self):
        return {entry["log"]: entry for level, entry in self.entries.items() if level in EDITED_LEVELS}

    def config(self, targets):
        """Return the content of the configuration file."""
        config = {
            "topics": [{"topic": f"{level}/#", **entry} for level, entry in self.entries.items()],
            "storage": {"max_bytes": f"{self.max_bytes}B"} if self.max_bytes else {},
            "limits": self.limits,
            "bridges": {},
            "sinks": {},
            "groups": {},
        }
        for kind, name, topic_filter in self.readers.values():
            if kind == "group":
                config["groups"][name] = {"topic": topic_filter}
            elif kind == "bridge":
                config["bridges"][name] = {"addresses": [targets.mqtt_address], "topics": [{"from": topic_filter}]}
            else:
                config["sinks"][name] = {"topics": [topic_filter], kind: targets.section_of(kind)}
        if self.idle_sink:
            config["sinks"][self.idle_sink] = {"topics": ["meter/idle"], "http": targets.section_of("http")}
        return config
