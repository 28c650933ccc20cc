"""Describe brokers and the bridges between them. Nothing here runs a broker."""

from dataclasses import dataclass
from functools import cached_property

# 0.17.0 is the newest release whose bridges stop after one hop. Its gateways are still supported.
CURRENT, RELEASE, MOSQUITTO = "current", "0.17.0", "mosquitto"


@dataclass(frozen=True)
class Bridge:
    """A bridge in the configuration of `owner`. `sends` and `fetches` are first topic levels, such as `readings`."""

    owner: str
    remote: str
    sends: tuple[str, ...] = ()
    fetches: tuple[str, ...] = ()
    local_prefix: str = ""
    remote_prefix: str = ""
    max_hops: int | None = None
    is_mqtt_3: bool = False  # only for mosquitto's bridges

    @property
    def name(self):
        return f"{self.owner}-{self.remote}"

    @property
    def arcs(self):
        both = [Arc(self, is_fetched=False), Arc(self, is_fetched=True)]
        return [arc for arc in both if arc.levels]

    def topic_lines(self):
        """Return the bridge's topics in mosquitto's syntax, which Highway reads too."""
        prefixes = ""
        if self.local_prefix or self.remote_prefix:
            prefixes = " " + " ".join(prefix or '""' for prefix in (self.local_prefix, self.remote_prefix))
        lines = []
        for level in dict.fromkeys(self.sends + self.fetches):
            direction = "in" if level not in self.sends else "both" if level in self.fetches else "out"
            lines.append(f"{level}/# {direction} 1{prefixes}")
        return lines

    def __str__(self):
        protocol = ", MQTT 3.1.1" if self.is_mqtt_3 else ""
        limit = f", max_hops: {self.max_hops}" if self.max_hops else ""
        return f"{self.owner}'s bridge to {self.remote}{protocol}{limit}: {'; '.join(self.topic_lines())}"


@dataclass(frozen=True)
class Arc:
    """One direction of a bridge."""

    bridge: Bridge
    is_fetched: bool

    @cached_property
    def source(self):
        return self.bridge.remote if self.is_fetched else self.bridge.owner

    @cached_property
    def target(self):
        return self.bridge.owner if self.is_fetched else self.bridge.remote

    @property
    def levels(self):
        return self.bridge.fetches if self.is_fetched else self.bridge.sends

    @property
    def mark_topic(self):
        """A topic that only this arc carries."""
        return f"marks/{self.source}/{self.target}"

    def carry(self, topic):
        """Return the name that a topic gets at the target; None if no filter matches it."""
        removed, added = self.bridge.local_prefix, self.bridge.remote_prefix
        if self.is_fetched:
            removed, added = added, removed
        if any(topic.startswith(f"{removed}{level}/") for level in self.levels):
            return added + topic.removeprefix(removed)
        return None


@dataclass(frozen=True)
class Topology:
    """At most one arc leads from one broker to another. Only trees have prefixes or `max_hops`."""

    shape: str
    kinds: dict[str, str]  # by the broker's name
    bridges: list[Bridge]

    @cached_property
    def arcs(self):
        return [arc for bridge in self.bridges for arc in bridge.arcs]

    def leaving(self, broker, topic):
        """Return the arcs that carry a topic away from a broker, each with the topic's next name."""
        return [(arc, renamed) for arc in self.arcs if arc.source == broker and (renamed := arc.carry(topic))]

    def is_third_party(self, broker):
        return self.kinds[broker] == MOSQUITTO

    def __str__(self):
        members = ", ".join(name if kind == CURRENT else f"{name} ({kind})" for name, kind in self.kinds.items())
        return "\n  ".join([f"{self.shape} of {members}", *map(str, self.bridges)])
