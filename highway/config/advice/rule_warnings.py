"""Finds access rules that never take effect, or that protect less than they seem to.

A fleet may have a rule for each device, so rules are looked up by client and topic, and not compared in pairs.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from itertools import product
from typing import TypeAlias

from highway.broker.access.authorisation import CLIENT_ID, USERNAME, AclRule, Permission, User, UserPrefix
from highway.broker.topic_tables import TopicMap
from highway.mqtt.topics import levels_cover, split_levels

# The clients that a rule applies to: (user, client id, listener, anonymous). None matches any value.
_Clients: TypeAlias = tuple[object, ...]


def rule_warnings(rules: Sequence[AclRule], listeners: Collection[str]) -> Iterator[tuple[int, str]]:
    """Yield (index of a rule, warning)."""
    table = _RuleTable(rules)
    for number, rule in enumerate(rules):
        if rule.listener is not None and rule.listener not in listeners:
            yield number, f"never matches: there is no listener {rule.listener!r}, only {', '.join(listeners)}"
        elif rule.anonymous and (rule.user or (rule.allow and USERNAME in rule.topic_filter)):
            yield number, "never matches: anonymous clients have no user name; remove `anonymous: true`"
        elif warning := table.hidden(number) or table.open_to_replays(number):
            yield number, warning


class _RuleTable:
    """An index of access rules, for finding the rules that overlap in clients and topics."""

    def __init__(self, rules: Sequence[AclRule]) -> None:
        self._rules = rules
        self._prefixes = {rule.user for rule in rules if isinstance(rule.user, UserPrefix)}
        self._by_clients: dict[_Clients, TopicMap[list[int]]] = defaultdict(TopicMap)
        self._allow_replay: TopicMap[list[int]] = TopicMap()
        for number, rule in enumerate(rules):
            _add(self._by_clients[_clients_of(rule)], rule.topic_filter, number)
            if rule.allow and Permission.REPLAY in rule.permissions:
                _add(self._allow_replay, _for_all_names(rule.topic_filter), number)

    def _first_covering(self, rule: AclRule) -> dict[Permission, int]:
        """Return, for each permission, the index of the first rule that covers all clients and topics of `rule`."""
        levels = split_levels(rule.topic_filter)
        names = (rule.client, CLIENT_ID), (rule.user, USERNAME)
        placeholders = {name.encode(): mark for name, mark in names if isinstance(name, str)}
        spellings = {tuple(levels), tuple(placeholders.get(level, level) for level in levels)}
        wider_users = {rule.user, None, *(prefix for prefix in self._prefixes if _includes(prefix, rule.user))}
        wider_clients = product(wider_users, *({value, None} for value in _clients_of(rule)[1:]))
        tables = [self._by_clients[clients] for clients in wider_clients if clients in self._by_clients]
        numbers = []
        for table, narrow in product(tables, spellings):
            for wide in table.find(b"/".join(narrow)):
                if levels_cover(split_levels(wide), narrow):
                    numbers += table[wide]
        first: dict[Permission, int] = {}
        for number in sorted(numbers):
            for permission in self._rules[number].permissions:
                first.setdefault(permission, number)
        return first

    def hidden(self, number: int) -> str:
        """Return a warning if earlier rules shadow the rule at index `number`, or ""."""
        rule = self._rules[number]
        first = self._first_covering(rule)
        earlier = {
            permission: self._rules[first[permission]]
            for permission in sorted(rule.permissions)
            if first[permission] < number
        }
        for permission, other in earlier.items():
            if other.allow != rule.allow:
                return (
                    f"never matches for {permission.name.lower()}: the rule at {other.where} comes first and "
                    f"{'allows' if other.allow else 'denies'} {other.topic_filter.decode()}; move this rule above it"
                )
        if len(earlier) == len(rule.permissions):
            return f"never matches: the rule at {earlier[min(earlier)].where} comes first and says the same; remove it"
        return ""

    def open_to_replays(self, number: int) -> str:
        """Return a warning if clients can bypass this rule's `deny: subscribe` by requesting a replay, or ""."""
        rule = self._rules[number]
        if rule.allow or Permission.SUBSCRIBE not in rule.permissions or Permission.REPLAY in rule.permissions:
            return ""
        last_to_decide = self._first_covering(rule).get(Permission.REPLAY, len(self._rules))
        topic_filter = _for_all_names(rule.topic_filter)
        denied = split_levels(topic_filter)
        for numbers in self._allow_replay.match(topic_filter):
            for index in numbers:
                other = self._rules[index]
                is_within = levels_cover(denied, split_levels(other.topic_filter))
                prevails = index < number or (is_within and Permission.SUBSCRIBE not in other.permissions)
                if prevails and index <= last_to_decide and _share_clients(rule, other):
                    return (
                        f"denies subscribe, but the rule at {other.where} allows replay, which also delivers new "
                        "messages; write `deny: [subscribe, replay, fetch]` above it"
                    )
        return ""


def _add(table: TopicMap[list[int]], topic_filter: bytes, number: int) -> None:
    if topic_filter not in table:
        table.set(topic_filter, [])
    table[topic_filter].append(number)


def _clients_of(rule: AclRule) -> _Clients:
    anonymous = False if rule.user and rule.anonymous is None else rule.anonymous
    return rule.user, rule.client, rule.listener, anonymous


def _share_clients(one: AclRule, other: AclRule) -> bool:
    share_users = _includes(one.user, other.user) or _includes(other.user, one.user)
    pairs = zip(_clients_of(one)[1:], _clients_of(other)[1:], strict=True)
    return share_users and all(left is None or right is None or left == right for left, right in pairs)


def _includes(wide: User, narrow: User) -> bool:
    """Return whether every user that `narrow` matches is also matched by `wide`."""
    if not isinstance(wide, UserPrefix) or narrow is None:
        return wide in (None, narrow)
    return (narrow if isinstance(narrow, str) else narrow.start).startswith(wide.start)


def _for_all_names(topic_filter: bytes) -> bytes:
    return b"/".join(b"+" if USERNAME in level or CLIENT_ID in level else level for level in split_levels(topic_filter))
