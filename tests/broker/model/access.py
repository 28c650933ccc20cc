"""The access rules of a run, and what they allow."""

from typing import NamedTuple

from highway.broker.access.authorisation import AclRule, Permission
from tests.broker.model import fleet


class Rule(NamedTuple):
    allow: bool
    permission: str
    topic_filter: str
    client: str | None = None


class Access:
    """Rules with `denials` in the form of `fleet.DENIALS`. The first rule that covers a filter decides."""

    def __init__(self, denials=()):
        self.denials = denials
        self._rules = []
        # Replays are decided first, so that each denial concerns one permission only.
        for permission in ("replay", "subscribe", "publish"):
            for _, topic_filter, client, *spared in [denial for denial in denials if denial[0] == permission]:
                self._rules += [Rule(True, permission, name, client) for name in spared]
                self._rules.append(Rule(False, permission, topic_filter, client))
            clients = (fleet.VIEWER, "visitor") if permission == "replay" else (None,)
            self._rules += [Rule(True, permission, name, client) for name in ("#", "$aws/#") for client in clients]
        self._known = {}

    def denies(self, client, permission, name):
        """Return whether a client is denied a topic, or a filter as a whole."""
        question = client, permission, name
        if question not in self._known:
            rules = (rule for rule in self._rules if rule.permission == permission and rule.client in (None, client))
            self._known[question] = not next(rule.allow for rule in rules if fleet.covers(rule.topic_filter, name))
        return self._known[question]

    def acl(self):
        """Return the rules for the settings of the broker."""
        if not self.denials:
            return None
        return tuple(
            AclRule(allow, frozenset([Permission[permission.upper()]]), topic_filter.encode(), client=client)
            for allow, permission, topic_filter, client in self._rules
        )
