"""Synchronise the retained values with another Highway after a gap in that broker's logs.

The missing messages may have changed or deleted a retained value. So the bridge subscribes again to get all retained
messages, and ignores the values that it already has. Once a bookmark shows that all were sent, the bridge deletes the
previously fetched values that didn't arrive again.

    U/<bridge>      JSON: the filters whose values may be out of date

Owner: the event loop.
"""

import json
from collections.abc import Iterable
from functools import partial

from highway.broker.core import Core
from highway.config.forwarders.bridges import BridgeSection, rule_for
from highway.foundations.stored_keys import BRIDGE_OUTDATED
from highway.mqtt import PublishPacket, publish_first_byte
from highway.mqtt.client import AnyPublish
from highway.storage import Durability

from .inbound import Inbound
from .local_client import client_prefix


class RetainedRefresh:
    """The retained values that one bridge has to fetch again. A refresh that a disconnect interrupts starts over."""

    def __init__(self, core: Core, bridge: str, section: BridgeSection) -> None:
        self._core = core
        self._key = BRIDGE_OUTDATED + bridge.encode()
        self._publisher = client_prefix(bridge)
        self._rules = [rule for rule in section.rules() if rule.inbound and section.retain == "keep"]
        self._filters = {rule.topic_filter.decode() for rule in self._rules}
        self.outdated = self._filters.intersection(json.loads(core.storage.meta.get(self._key) or b"[]"))
        self.round: set[str] = set()  # the filters that the current refresh covers
        self._unfinished: set[str] = set()  # the filters in `round` whose values may still be in transit
        self._received: set[bytes] = set()  # the local names of the retained topics received in this round

    def _store(self) -> None:
        value = json.dumps(sorted(self.outdated)).encode() if self.outdated else None
        self._core.store([(self._key, value)], Durability.FAST)

    def note_gap(self) -> None:
        """Mark the retained values of all filters as outdated, and cancel any refresh in progress."""
        self.outdated = set(self._filters)
        self.begin_round(())
        self._store()

    def begin_round(self, topic_filters: Iterable[str]) -> None:
        """Start refreshing these filters' retained messages. An empty `topic_filters` only ends the current refresh."""
        self.round = set(topic_filters)
        self._unfinished = set(self.round)
        self._received = set()

    def received(self, packet: AnyPublish) -> None:
        """Record a retained message that arrives during a refresh, so that its topic isn't deleted."""
        if self.round and packet.retain and (rule := rule_for(self._rules, packet.topic_name)):
            self._received.add(rule.rename(packet.topic_name))

    def all_were_sent(self, topic_filter: str, inbound: Inbound) -> None:
        """Record that all retained messages of a filter have arrived.

        After the last filter of the refresh, delete the fetched values that the other broker no longer retains.
        """
        if topic_filter not in self._unfinished:
            return
        self._unfinished.remove(topic_filter)
        if self._unfinished:
            return
        for remote_name in self._deleted():
            inbound.publish(PublishPacket(remote_name, publish_first_byte(0, retain=True), b""))
        inbound.when_stored(partial(self._end_round, self.round))

    def _end_round(self, finished: set[str]) -> None:
        if finished is self.round:  # otherwise there was another gap meanwhile
            self.outdated -= finished
            self.begin_round(())
            self._store()

    def _deleted(self) -> list[bytes]:
        """Return the remote topic names of the fetched values that the other broker no longer retains."""
        retained, deleted = self._core.retained, []
        for rule in self._rules:
            if rule.topic_filter.decode() not in self.round:
                continue
            for topic_name in set(retained.find(rule.rename(rule.topic_filter))) - self._received:
                remote_name = rule.remove + topic_name.removeprefix(rule.add)
                is_fetched = retained[topic_name].publisher.startswith(self._publisher)
                if is_fetched and rule_for(self._rules, remote_name) is rule:
                    deleted.append(remote_name)
        return deleted
