"""Access control: the rules of `auth: acl:`, and the rights that follow from them for one connection.

    publish     PUBLISH, and the will of a CONNECT
    subscribe   SUBSCRIBE, shared or not, and each message that is delivered for it
    replay      the same with $replay, $log and `replay-from`
    fetch       one stored message or the range of its log: $fetch, $range

The first matching rule for a right decides. If no rule matches, access is denied. Without any rules, everything is
allowed, and a check costs one attribute look-up. With rules, each decision is computed once and cached by topic, in
`Rights` and in the plans of subscribers. So the cost of a message does not depend on the number of rules.

Replays and fetches reach new messages too. So a rule that denies `subscribe` also holds against later rules that allow
these, see `_deciding`.

A rule allows or denies a topic filter only if it covers all topics that match the filter. A rule that denies only some
of these topics does not affect the subscription. It applies to the messages, which are checked again before they are
sent. With `acl_wide_subscriptions: filter`, the rules for `subscribe` apply only to the messages.

`%c` and `%u` stand for the client id and the user name, within one level. A name can't be a level if it is empty or
contains `+`, `#` or `/`, and it can't be the first level if it starts with `$`. In these cases, a rule that allows
access is ignored, and a rule that denies access applies to all names.
"""

from __future__ import annotations

import enum
import logging
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Protocol, TypeAlias
from weakref import WeakValueDictionary

from highway.broker.topic_tables import MAX_NAME_BYTES, Remembered
from highway.log_lines import about
from highway.mqtt.topics import levels_cover, split_levels

logger = logging.getLogger("highway.broker")

CLIENT_ID, USERNAME = b"%c", b"%u"
_PLACEHOLDER = re.compile(rb"%[cu]")
_NOT_IN_LEVELS = re.compile(rb"[+#/\0]")

# Topics of the broker's own messages and of requests to it. No client can publish on them, whatever its rights.
RESERVED = (
    b"$SYS/",
    b"$CONTROL/",
    b"$replay/",
    b"$log/",
    b"$fetch/",
    b"$range/",
    b"$gap/",
    b"$end/",
    b"$share/",
)

# Decisions that a connection caches for each right.
MAX_REMEMBERED = 4096


class Right(enum.IntEnum):
    """The rights that rules grant or deny."""

    PUBLISH = 0
    SUBSCRIBE = 1
    REPLAY = 2
    FETCH = 3


@dataclass(frozen=True, slots=True)
class AclRule:
    """One rule: what it allows or denies, and for which clients; None matches all."""

    allow: bool
    rights: frozenset[Right]
    topic_filter: bytes  # levels of it may contain CLIENT_ID or USERNAME
    user: str | None = None
    client: str | None = None
    where: str = field(default="", compare=False)  # file:line, to explain decisions
    listener: str | None = None
    anonymous: bool | None = None  # only clients without a user name, or only those with one


class RuleIndex:
    """A list of rules by user and client id, so that a login doesn't read the rules of a whole fleet."""

    def __init__(self, rules: Sequence[AclRule]) -> None:
        self.names_listeners = any(rule.listener is not None for rule in rules)
        self._rules = rules
        self._numbers: dict[tuple[str | None, str | None], list[int]] = {}
        for number, rule in enumerate(rules):
            self._numbers.setdefault((rule.user, rule.client), []).append(number)

    def about(self, user: str | None, client_id: str) -> list[AclRule]:
        """Return the rules that are not for another user or client id, in their order."""
        keys = {(None, None), (user, None), (None, client_id), (user, client_id)}
        numbers = [number for key in keys for number in self._numbers.get(key, ())]
        return [self._rules[number] for number in sorted(numbers)]


# The rules for one client, with the levels of their filters, in which names are filled in.
Rules: TypeAlias = tuple[tuple[AclRule, tuple[bytes, ...]], ...]


class TopicAuthoriser(Protocol):
    """Decides about topics for one client, in addition to the rules; plugins implement it."""

    def decide(self, question: Question, done: Callable[[bool | None], None]) -> None:
        """Decide in a later turn of the event loop, and call `done` with the result; None: the authoriser failed."""


class Question(NamedTuple):
    """A needed decision: whether a right covers a topic, or with `selects` all topics that match a filter."""

    right: Right
    topic: bytes
    selects: bool = False


class Undecided(Exception):  # noqa: N818  no error: the packet waits for the decision
    """Raised if a packet must wait for decisions. `ask(done)` requests them, and calls `done` when they are known."""

    def __init__(self, rights: Rights, *questions: Question) -> None:
        super().__init__()
        self.ask = partial(rights.ask, questions)


class Rights:
    """The rights of a client, by the rules and then by the authoriser, if there is one.

    Clients with equal rules and no authoriser share one object, and so the cached decisions.
    """

    __slots__ = ("__weakref__", "_asked", "_authoriser", "_grants_wide", "_known", "_rules")

    def __init__(
        self, rules: Rules | None, authoriser: TopicAuthoriser | None = None, *, grants_wide: bool = False
    ) -> None:
        """Create the rights that follow from the rules for a client; None allows everything.

        With `grants_wide`, the rules allow to subscribe to every filter, and decide only about its messages.
        """
        self._grants_wide = grants_wide
        self._rules = rules
        self._authoriser = authoriser
        # By (right, `Question.selects`).
        self._known: dict[tuple[Right, bool], Remembered[bool]] = defaultdict(lambda: Remembered(MAX_REMEMBERED))
        self._asked: dict[Question, list[Callable[[], None]]] = {}

    @property
    def has_authoriser(self) -> bool:
        """Return whether decisions may take time."""
        return self._authoriser is not None

    def may(self, right: Right, topic: bytes, *, selects: bool = False) -> bool:
        """Return the answer to a `Question`. Raises Undecided if the authoriser must decide first."""
        verdict = self.verdict(right, topic, selects=selects)
        if verdict is None:
            raise Undecided(self, Question(right, topic, selects))
        return verdict

    def answer(self, question: Question) -> bool | None:
        return self.verdict(question.right, question.topic, selects=question.selects)

    def verdict(self, right: Right, topic: bytes, *, selects: bool = False) -> bool | None:
        """Return the answer to a `Question`, or None if the authoriser must decide first."""
        known = self._known[right, selects]
        verdict = known.get(topic)
        if verdict is None:
            verdict = True
            is_granted = self._grants_wide and selects and right is Right.SUBSCRIBE
            if self._rules is not None and not is_granted:
                rule = _deciding(self._rules, right, topic)
                verdict = rule is not None and rule.allow
            if verdict and self._authoriser is not None:
                # Deny topics that are too long for the cache, because each message would need a new decision.
                return None if len(topic) <= MAX_NAME_BYTES else False
            known.remember(topic, verdict)
        return verdict

    def ask(self, questions: Iterable[Question], done: Callable[[], None]) -> None:
        """Ask the authoriser to decide, and call `done` when all answers are cached."""
        authoriser = self._authoriser
        assert authoriser is not None
        left = [*questions]

        def answered() -> None:
            left.pop()
            if not left:
                done()

        for question in [*left]:
            waiting = self._asked.setdefault(question, [])
            waiting.append(answered)
            if len(waiting) == 1:
                authoriser.decide(question, partial(self._decided, question))

    def ask_once(self, question: Question, done: Callable[[], None]) -> None:
        """Ask the authoriser to decide, unless this question is already pending."""
        if question not in self._asked:
            self.ask([question], done)

    def _decided(self, question: Question, verdict: bool | None) -> None:  # noqa: FBT001  the answer itself
        waiting, self._asked[question] = self._asked[question], []
        if verdict is None and not question.selects and question.right in (Right.SUBSCRIBE, Right.REPLAY):
            # The question is about stored messages. They would be lost if they were skipped now, so they wait until the
            # rights are computed again. `ask_once` does not repeat the question before.
            return
        self._known[question.right, question.selects].remember(question.topic, bool(verdict))
        del self._asked[question]
        for done in waiting:
            done()


def rights_of(
    rules: Sequence[AclRule] | None,
    user: str | None,
    client_id: str,
    authoriser: TopicAuthoriser | None = None,
    *,
    listener: str = "",
    grants_wide: bool = False,
) -> Rights | None:
    """Return the rights of a client of `user`, or None if everything is allowed."""
    mine = None if rules is None else _rules_about(rules, user, client_id, listener)
    if authoriser is not None:
        return Rights(mine, authoriser, grants_wide=grants_wide)
    if mine is None:
        return None
    key = mine, grants_wide
    return _shared.get(key) or _shared.setdefault(key, Rights(mine, grants_wide=grants_wide))


_shared: WeakValueDictionary[tuple[Rules, bool], Rights] = WeakValueDictionary()


def _rules_about(rules: Iterable[AclRule], user: str | None, client_id: str, listener: str) -> Rules:
    """Return the rules for one client, with the levels of their filters after names were filled in.

    If the listener is not known, the rules of single listeners apply only if they deny access.
    """
    names = {CLIENT_ID: client_id.encode(), USERNAME: (user or "").encode()}
    mine: list[tuple[AclRule, tuple[bytes, ...]]] = []
    for rule in rules:
        if rule.user not in (None, user) or rule.client not in (None, client_id):
            continue
        if rule.anonymous not in (None, user is None):
            continue
        if rule.listener not in (None, listener) and (listener or rule.allow):
            continue
        filters = _fill_in(rule, names)
        mine += [(rule, levels) for levels in filters]
        lacks_user = user is None and USERNAME in rule.topic_filter  # normal for each anonymous client beside users
        if not filters and not lacks_user:
            logger.info(
                "access rule ignored, the client id or user name can't be a topic level: user=%r filter=%r",
                user,
                rule.topic_filter.decode(),
                extra=about(client=client_id),
            )
    return tuple(mine)


def deciding_rule(
    rules: Iterable[AclRule], user: str | None, client_id: str, right: Right, topic: bytes, *, listener: str = ""
) -> AclRule | None:
    """Return the rule that decides about a topic or topic filter, or None if no rule matches and access is denied."""
    return _deciding(_rules_about(rules, user, client_id, listener), right, topic)


def _deciding(rules: Rules, right: Right, topic: bytes) -> AclRule | None:
    """Return the rule that decides about a topic or topic filter, or None."""
    levels = split_levels(topic)
    number = _first_covering(rules, right, levels)
    if number is None:
        return None
    rule, granted = rules[number]
    if not rule.allow or right in (Right.PUBLISH, Right.SUBSCRIBE):
        return rule
    earlier = _first_covering(rules[:number], Right.SUBSCRIBE, levels)
    if earlier is None:
        return rule
    subscribing, covered = rules[earlier]
    # Such a rule grants nothing but stored messages of the denied topics, so that is what the operator means.
    is_exception = Right.SUBSCRIBE not in rule.rights and levels_cover(covered, granted)
    return rule if subscribing.allow or is_exception else subscribing


def _first_covering(rules: Rules, right: Right, levels: Sequence[bytes]) -> int | None:
    """Return the index of the first rule for a right that covers a topic or topic filter, or None."""
    for number, (rule, wide) in enumerate(rules):
        if right in rule.rights and levels_cover(wide, levels):
            return number
    return None


def _fill_in(rule: AclRule, names: dict[bytes, bytes]) -> list[tuple[bytes, ...]]:
    """Return the levels of the filters that a rule stands for with these names: usually one.

    If a name can't be a level, a rule that allows access has none. A rule that denies it applies to all names, and to
    the topics that contain this name as several levels.
    """
    written = split_levels(rule.topic_filter)
    filled, for_all = list(written), list(written)
    is_valid = True
    for depth, level in enumerate(written):
        if level in names:  # the usual form, which needs no search
            used = [names[level]]
            filled[depth] = for_all[depth] = names[level]
        elif b"%" in level:
            used = [names[placeholder] for placeholder in _PLACEHOLDER.findall(level)]
            filled[depth] = for_all[depth] = _PLACEHOLDER.sub(lambda match: names[match[0]], level)
        else:
            continue
        gains_dollar = depth == 0 and filled[0].startswith(b"$") and not level.startswith(b"$")
        if gains_dollar or not all(used) or _NOT_IN_LEVELS.search(filled[depth]):
            for_all[depth], is_valid = b"+", False
    if is_valid:
        return [tuple(filled)]
    if rule.allow:
        return []
    literal = split_levels(b"/".join(filled))
    gains_wildcard = literal.count(b"#") > written.count(b"#")
    return [tuple(for_all)] if gains_wildcard else [tuple(for_all), tuple(literal)]


def is_reserved(topic_name: bytes) -> bool:
    """Return whether no client may publish on a topic.

    An exception is `$SYS/broker/connection/<name>/state`, where mosquitto bridges report their state.
    """
    if not topic_name.startswith(RESERVED):
        return False
    levels = topic_name.split(b"/", 5)
    return levels[:3] != [b"$SYS", b"broker", b"connection"] or len(levels) != 5 or levels[4] != b"state"
