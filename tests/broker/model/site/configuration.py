"""The entries, limits and users of a site, for either engine."""

from dataclasses import replace
from functools import partial

from highway.broker.access.authentication import Identity
from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.access.token_bucket import Rate
from highway.broker.settings import BrokerSettings, MailboxPattern, TopicEntry
from highway.storage import Durability, LogSettings
from tests.broker.model import fleet
from tests.broker.model.site import layout
from tests.broker.model.stepped_broker import Plugin
from tests.harness.authenticator import EveryoneAuthenticator

RATES = ("publish_rate", "publish_bytes", "new_topics", "reconnect_rate", "catchup_bytes")  # each is given per second
# The first packet that exceeds one of these closes its connection.
HARD_LIMITS = {"max_topic_bytes": 100, "max_topic_levels": 10, "max_packet_bytes": 2000, "receive_maximum": 20}
WITHOUT_IDENTIFIERS = "node-red"  # a listener with `subscription_identifiers: false`

_ALL = frozenset(Permission)
_RULES = (
    AclRule(False, _ALL, layout.SECRET.encode()),
    AclRule(True, _ALL, layout.GUEST_FILTER.encode(), client=layout.GUEST),
    AclRule(False, _ALL, b"#", client=layout.GUEST),
    AclRule(False, frozenset([Permission.REPLAY]), b"#", client=layout.HELPER),
    AclRule(True, _ALL, b"#"),
)


class DenyingPlugin(Plugin):
    """Denies the same topics as the access rules would, but no filter."""

    follows_filters = False

    def __init__(self, decide_later, client_id):
        super().__init__(None)
        self._decide_later, self._client_id = decide_later, client_id

    def decide(self, question, done):
        topic = question.topic.decode()
        is_hidden = self._client_id == layout.GUEST and not fleet.matches(layout.GUEST_FILTER, topic)
        is_hidden |= self._client_id == layout.HELPER and question.permission is Permission.REPLAY
        self._decide_later(partial(done, question.selects or not (is_hidden or topic == layout.SECRET)))


class Configuration:
    """A subclass provides `_patches`, and `_decide_later` for the answers of plugins."""

    def __init__(self, *, keys=(), events=False, plugins=False):
        """`keys` are fields of `BrokerSettings`."""
        self._keys, self.plugins = dict(keys), plugins
        self._fixed = [layout.STATUS, *[layout.CONNECTIONS] * events]
        self._sizes = {}  # further fields of each `LogSettings`
        self.edited, self.rejects_unmatched = [], False
        self.mailboxes = None  # their entry, once the operator has added it
        self.settings = BrokerSettings()

    @property
    def entries(self):
        commands = [self.mailboxes, layout.RECEIPTS] if self.mailboxes else []
        return [*self._fixed, *commands, *self.edited, layout.DOLLAR if self.rejects_unmatched else layout.OTHER]

    @property
    def has_rates(self):
        return any(name in RATES for name in self._keys)

    def _configure_logs(self):
        self.logs = [
            LogSettings(
                entry.log,
                Durability[entry.durability],
                retention_ms=layout.RETENTION_S * 1000 if entry.cleanup == "delete" else None,
                cleanup="compact" if entry.cleanup == "compact" else "delete",
                per_topic=bool(entry.max_logs),
                **self._sizes,
            )
            for entry in self.entries
        ]
        self.settings = replace(
            self.settings,
            entries=tuple(map(_topic_entry, self.entries)),
            acl=None if self.plugins else _RULES,
            checks_names=True,
            topic_prefixes={},
            listeners_without_identifiers=frozenset([WITHOUT_IDENTIFIERS]),
            **HARD_LIMITS,
            **{name: Rate(value, 1) if name in RATES else value for name, value in self._keys.items()},
        )

    def _watch_logins(self):
        def authenticate(_, login, done):
            plugin = DenyingPlugin(self._decide_later, login.client_id) if self.plugins else None
            done(Identity(login.username, login.username, plugin))

        self._patches.setattr(EveryoneAuthenticator, "authenticate", authenticate)


def _topic_entry(entry):
    found = TopicEntry(entry.topic_filter.encode(), entry.log, 0, bool(entry.max_logs), entry.max_logs)
    if entry.topic_filter != layout.BOXES:
        return found
    return replace(found, mailbox=MailboxPattern.parse("box/%c/#"), expires_after_s=layout.COMMAND_LIFE_S)
