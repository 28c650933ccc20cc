"""Runs generated sites on mosquitto and imported, and compares all that their clients get.

    python -m tests.importing.comparison FIRST_SEED COUNT

A difference is accepted only if a line that the import has printed describes it, or the guide that it points to.
"""

import sys
import tempfile
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from highway.importing.mosquitto import bridges, data_directory, defaults
from highway.mqtt.topics import matches
from tests.importing.sites import HAS_FILE_PLUGINS, generate
from tests.importing.worlds import World

_GUIDE = (Path(__file__).parents[2] / "docs/from-mosquitto.md").read_text("utf-8")
_ONE_COPY = "A client gets one copy of a message for overlapping subscriptions"
# Parts of the notes about dynamic security.
_MORE_FILTERS = (
    "every subscription is now granted",
    "is now granted if other entries allow",
    "lies within an allowed subscribeLiteral",
)
_FEWER_FILTERS = "may be refused if the client may receive none"
_DOLLAR_IN_2_0 = "neither allows nor denies `$` topics"
_DENIED_ANYWHERE = "a role denies subscribing to "


class Comparison:
    """`unexplained` has the differences that the import didn't print, and `explained` counts the others by note."""

    def __init__(self, site, old, new):
        self.unexplained, self.explained = [], Counter()
        self.deliveries = sum(map(len, old.deliveries.values()))
        self._site, self._old, self._new = site, old, new
        self._bridges = {bridge.name: bridge for bridge in site.bridges}
        self._persistent = {client.name for client in site.clients if client.is_persistent}
        self._filters = defaultdict(list)  # that a client has ever had on mosquitto, with their QoS
        self._gained = defaultdict(list)  # that only Highway has granted
        self._compare_answers()
        for name in sorted(old.deliveries.keys() | new.deliveries.keys()):
            self._compare_deliveries(name)

    def _judge(self, difference, reasons):
        printed = [reason for reason in reasons if any(reason in note for note in (*self._new.report.notes, _GUIDE))]
        if printed:
            self.explained[printed[0][:60]] += 1
        else:
            self.unexplained.append(difference)

    def _compare_answers(self):
        answers = defaultdict(list)
        for name, question, answer in self._new.answers:
            answers[name, question].append(answer)
        for name, question, old in self._old.answers:
            new = answers[name, question].pop(0) if answers[name, question] else old  # not asked after a refused login
            if old == "granted":
                self._filters[name].append(question)
            elif new == "granted":
                self._gained[name].append(question)
            if old != new:
                reasons = {"granted": _MORE_FILTERS, "refused": [_FEWER_FILTERS]}.get(new, [])
                if question[0].startswith("$") and not HAS_FILE_PLUGINS:
                    reasons = [*reasons, _DOLLAR_IN_2_0]
                if question == "connect":
                    reasons = [f"the session {name!r} is given to"] if new == "refused" else []
                self._judge(f"{name}: {question}: {old} by mosquitto, {new} by Highway", reasons)

    def _compare_deliveries(self, name):
        old, new = defaultdict(list), defaultdict(list)
        for world, copies in (self._old, old), (self._new, new):
            for topic, payload, qos, retain in world.deliveries[name]:
                copies[topic, payload].append((qos, retain))
        for key in sorted(old.keys() | new.keys()):
            if sorted(old[key]) != sorted(new[key]):
                message = self._old.published.get(key[1]) if "/up" not in key[0] and "$SYS" not in key[0] else None
                reasons = [] if message is None else self._reasons(name, message, old[key], new[key])
                self._judge(f"{name}: {key}: {old[key]} from mosquitto, {new[key]} from Highway; {message}", reasons)
        # Messages that aren't retained have one way, and keep their order on it.
        common = {key for key in old if old[key] and new[key] and key[1] in self._old.published}
        orders = [self._order(world, name, common) for world in (self._old, self._new)]
        if orders[0] != orders[1] and not name.startswith("retained"):
            self._judge(f"{name}: the order is {orders[0]} from mosquitto, and {orders[1]} from Highway", [])

    def _order(self, world, name, common):
        order = defaultdict(dict)
        for topic, payload, _, _ in world.deliveries[name]:
            if (topic, payload) in common and not (message := world.published[payload]).retain:
                order[topic, message.sender, message.qos][payload] = None
        return {key: list(payloads) for key, payloads in order.items()}

    def _reasons(self, name, message, old, new):
        """Yield the notes that would explain the copies of a message, each as (QoS, RETAIN)."""
        receiver = name.removeprefix("retained at ")
        may_return = message.retain and receiver == message.sender
        ends = {message.sender, receiver} if may_return else {message.sender} ^ {receiver}
        crossed = sorted(ends & self._bridges.keys())
        root = message.topic.partition("/")[0]
        lines = [route.qos for bridge in crossed for route in self._bridges[bridge].routes if route.root == root]
        own = [
            qos for topic_filter, qos in self._filters[name] if matches(topic_filter.encode(), message.topic.encode())
        ]
        flags = [sorted(retain for _, retain in copies) for copies in (old, new)]
        if crossed and flags[0] == flags[1]:
            yield bridges.OWN_QOS
        if flags[0] == flags[1] and [qos for qos, _ in new] == [max(1, qos) for qos, _ in old]:
            yield f"{name!r} {data_directory.AS_RESENT}"
        was_away = name in message.offline or (message.retain and name in self._persistent)  # a bridge fetches it again
        if len(new) > len(old) and was_away and 0 in (message.qos, *lines, *own):
            yield defaults.QOS_0_WAITS
        if len(new) > len(old) and receiver in message.offline & set(crossed) and 0 in (message.qos, *lines):
            yield bridges.QOS_0_IS_FORWARDED
        if crossed and message.retain and len(old) > len(new) > 0:
            yield bridges.RETAINED_ONCE
        if name != receiver and self._has_writers_on_both_sides(message.topic):  # a repeated value replaces the other
            yield bridges.RETAINED_ONCE
        if len(own) > 1 and len(old) >= len(new) > 0:
            yield _ONE_COPY
        gained = [qos for one, qos in self._gained[name] if matches(one.encode(), message.topic.encode())]
        if len(new) >= len(old) and gained:
            yield from _MORE_FILTERS
        if self._site.has_roles and message.topic.startswith("$") and not HAS_FILE_PLUGINS and own + gained:
            yield _DOLLAR_IN_2_0
        for note in self._new.report.notes if len(new) < len(old) and receiver.startswith("client") else ():
            denied = note.partition(_DENIED_ANYWHERE)[2].split("'")[1:2]
            if denied and matches(denied[0].encode(), message.topic.encode()):
                yield _DENIED_ANYWHERE
        if len(new) < len(old) and any(
            f"the session {one!r} is given to" in note
            for note in self._new.report.notes
            for one in self._refused() & {name, message.sender}
        ):
            yield "is given to"

    def _has_writers_on_both_sides(self, topic):
        senders = {one.sender for one in self._old.published.values() if one.retain and one.topic == topic}
        return len({sender if sender in self._bridges else "" for sender in senders}) > 1

    def _refused(self):
        """Return the clients that only Highway has refused."""
        old, new = (
            {name for name, *rest in world.answers if rest == ["connect", "refused"]}
            for world in (self._old, self._new)
        )
        return new - old


def compare(seed, folder):
    site = generate(seed)
    worlds = [World(site, folder / name, moves_in=name == "imported") for name in ("restarted", "imported")]
    with ThreadPoolExecutor() as pool:
        return Comparison(site, *pool.map(World.play, worlds))


def main(first, count):
    explained, deliveries, failed = Counter(), 0, []
    for seed in range(first, first + count):
        with tempfile.TemporaryDirectory() as folder:
            result = compare(seed, Path(folder))
        explained += result.explained
        deliveries += result.deliveries
        failed += [seed] * bool(result.unexplained)
        print(f"seed {seed}: {result.deliveries} deliveries", *result.unexplained, sep="\n  ", flush=True)  # noqa: T201
    print(f"{deliveries} deliveries; printed differences: {dict(explained)}; failed seeds: {failed}")  # noqa: T201
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
