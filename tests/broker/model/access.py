"""The access rules of a run, and what they allow."""

from typing import NamedTuple

from highway.broker.access.authorisation import AclRule, Right
from tests.broker.model import fleet


class Rule(NamedTuple):
    allow: bool
    right: str
    topic_filter: str
    client: str | None = None


class Access:
    """Rules with `denials` in the form of `fleet.DENIALS`. The first rule that covers a filter decides."""

    def __init__(self, denials=()):
        self.denials = denials
        self._rules = []
        # Replays are decided first, so that each denial concerns one right only.
        for right in ("replay", "subscribe", "publish"):
            for _, topic_filter, client, *spared in [denial for denial in denials if denial[0] == right]:
                self._rules += [Rule(True, right, name, client) for name in spared]
                self._rules.append(Rule(False, right, topic_filter, client))
            clients = (fleet.VIEWER, "visitor") if right == "replay" else (None,)
            self._rules += [Rule(True, right, name, client) for name in ("#", "$aws/#") for client in clients]
        self._known = {}

    def denies(self, client, right, name):
        """Return whether a client is denied a topic, or a filter as a whole."""
        question = client, right, name
        if question not in self._known:
            rules = (rule for rule in self._rules if rule.right == right and rule.client in (None, client))
            self._known[question] = not next(rule.allow for rule in rules if fleet.covers(rule.topic_filter, name))
        return self._known[question]

    def acl(self):
        """Return the rules for the settings of the broker."""
        if not self.denials:
            return None
        return tuple(
            AclRule(allow, frozenset([Right[right.upper()]]), topic_filter.encode(), client=client)
            for allow, right, topic_filter, client in self._rules
        )
