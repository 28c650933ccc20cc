"""A broker whose stored users get their devices through claims."""

from dataclasses import replace

from highway.broker.access.authentication import Identity
from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.access.stored_claims import ALWAYS, StoredClaims
from tests.broker.access_rules import ALL_OF_OPS, publish
from tests.broker.harness import BrokerHarness
from tests.harness.authenticator import EveryoneAuthenticator


def rule(topic_filter, *words, allow=True, **required):
    permissions = frozenset(Permission[word.upper()] for word in words or ("publish", "subscribe"))
    claims = tuple((f"stored.{name}", value) for name, value in required.items())
    return AclRule(allow, permissions, topic_filter.encode(), claims=claims, fills_claims=True)


OWN_DEVICES = rule("d/%{stored.devices}/#")


class Customers(EveryoneAuthenticator):
    """Accepts every user as a stored one."""

    observer = None

    def authenticate(self, login, done):
        observer = self.observer if login.username else None
        done(Identity(login.username, login.username, observer, is_stored=bool(login.username)))


class Site(BrokerHarness):
    def __init__(self, directory, *rules, **settings):
        acl = (ALL_OF_OPS, *(rules or [OWN_DEVICES]))
        super().__init__(
            directory, acl=acl, checks_names=True, stored_claims=frozenset({"devices", "role"}), **settings
        )

    def start(self):
        super().start()
        self.broker.admission.use_authenticator(Customers())

    def reload(self, **settings):
        self.settings = replace(self.settings, **settings)
        self.broker.reconfigure(self.settings)
        self.settle()

    def create(self, user, *devices):
        claims = StoredClaims().adding({"devices": devices}, ALWAYS)
        self.broker.core.stored_users.add({user: "secret"}, {user: claims})

    def change(self, user, *, add=(), remove=(), claim="devices", backlog=False):
        self.advance(0.01)
        users = self.broker.core.stored_users
        start_ms = ALWAYS if backlog else self.storage.time.now_ms()
        users.set_claims({user: users.claims_of(user).without({claim: remove}).adding({claim: add}, start_ms)})
        self.broker.admission.claim_changes.note([user])
        self.settle()

    def app(self, user, *topic_filters, **options):
        client = self.connect5(user, username=user, clean_start=False, session_expiry_interval=6000, **options)
        for topic_filter in topic_filters:
            assert client.subscribe((topic_filter, 1)) == [1]
        return client

    def send(self, device, *texts):
        for text in texts:
            publish(self, f"d/{device}/flow", text.encode())


def got(client):
    return [message.payload.decode() for message in client.drain()]
