"""The stepped broker, with the entries, limits and users of a site."""

from dataclasses import replace
from functools import partial

from highway.broker.access.authentication import Identity
from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.access.token_bucket import Rate
from highway.broker.settings import TopicEntry
from highway.storage import Durability, LogSettings
from highway.storage.log.log import Log
from tests.broker.model import fleet
from tests.broker.model.site import layout
from tests.broker.model.stepped_broker import Plugin, SteppedBroker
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
    AclRule(True, _ALL, b"#"),
)


class DenyingPlugin(Plugin):
    """Denies the same topics as the access rules would, but no filter."""

    def __init__(self, decisions, client_id):
        super().__init__(decisions)
        self._client_id = client_id

    def decide(self, question, done):
        topic = question.topic.decode()
        is_hidden = self._client_id == layout.GUEST and not fleet.matches(layout.GUEST_FILTER, topic)
        self._decisions.append(partial(done, question.selects or not (is_hidden or topic == layout.SECRET)))


class SiteBroker(SteppedBroker):
    def __init__(self, on_start, on_append, *, keys=(), events=False, turn_filters=None, **options):
        """`keys` are fields of `BrokerSettings`. `on_append` gets the log, offset, topic and payload of each record."""
        self._on_start, self._on_append, self._keys = on_start, on_append, dict(keys)
        self._fixed = [layout.STATUS, *[layout.CONNECTIONS] * events]
        self.edited, self.rejects_unmatched = [], False
        super().__init__(**options)
        if turn_filters:
            self._patches.setattr("highway.broker.connections.subscribe_operation.TURN_FILTERS", turn_filters)

    @property
    def entries(self):
        return [*self._fixed, *self.edited, layout.DOLLAR if self.rejects_unmatched else layout.OTHER]

    @property
    def has_rates(self):
        return any(name in RATES for name in self._keys)

    def start(self):
        self._on_start()
        super().start()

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
            entries=tuple(
                TopicEntry(entry.topic_filter.encode(), entry.log, 0, bool(entry.max_logs), entry.max_logs)
                for entry in self.entries
            ),
            acl=None if self.plugins else _RULES,
            checks_names=True,
            topic_prefixes={},
            listeners_without_identifiers=frozenset([WITHOUT_IDENTIFIERS]),
            **HARD_LIMITS,
            **{name: Rate(value, 1) if name in RATES else value for name, value in self._keys.items()},
        )

    def reload(self):
        """Apply the entries and `settings` in the order in which the server does."""
        before = {log.name for log in self.logs}
        self._configure_logs()
        self.storage.change_logs(self.logs, before - {log.name for log in self.logs})
        self.broker.reconfigure(self.settings)

    def _watch_logins(self):
        def authenticate(_, login, done):
            plugin = DenyingPlugin(self._decisions, login.client_id) if self.plugins else None
            done(Identity(login.username, login.username, plugin))

        self._patches.setattr(EveryoneAuthenticator, "authenticate", authenticate)

    def _watch_storage(self):
        append = Log.append

        def noting_records(log, topics, flags, properties, payloads, *args, **options):
            first = log.log_end_offset
            result = append(log, topics, flags, properties, payloads, *args, **options)
            for offset, (topic, payload) in enumerate(zip(topics, payloads, strict=True), first):
                self._on_append(log, offset, bytes(topic).decode(), bytes(payload))
            return result

        self._patches.setattr(Log, "append", noting_records)
