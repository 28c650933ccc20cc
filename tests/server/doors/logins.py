"""The ways to log in over MQTT. An instance is one visitor, with its own name, listener and access rule."""

import secrets
import ssl
import time

import argon2

from highway.config.auth.passwords import change_users, generate_secret
from highway.server.access import login_methods
from highway.server.access.token_logins import TokenLogins
from tests.harness.issuer import AUDIENCE, Key
from tests.harness.preshared_keys import device_context
from tests.harness.raw_client5 import RawClient5
from tests.harness.web_socket import WebSocket

_ISSUER = "https://login.example"
_CHEAP_ARGON2 = argon2.PasswordHasher(time_cost=1, memory_cost=8, parallelism=1)


class Visitor:
    method = None  # the broker's class that decides this login
    section = None  # the key of `auth` that this login needs
    is_alone = False  # whether no other way to log in may share its test
    is_variant = False  # whether it differs so little from another that a sample leaves it out

    def __init__(self, site, accounts):
        self.site = site
        self.accounts = accounts
        self.name = site.new_name("visitor")
        self.user = self.name
        self.credentials = {}
        self.successor = None  # the credentials of a later user with the same name
        self.tls = None
        self.client_ids = set()
        self.listener = site.config["listeners"][self.name] = {"auth": {}}
        self.topics = f"+/+/{self.name}/#"
        self.rule = {"allow": ["publish", "subscribe", "replay", "fetch"], "topic": self.topics}
        site.config["auth"]["acl"].append(self.rule)
        self.configure(site.config["auth"])

    def configure(self, auth):
        """Edit the configuration and the accounts, so that this visitor can log in."""
        raise NotImplementedError

    def enrol(self):
        """Do the steps that need a running broker."""

    def dial(self, node):
        """Return a client that hasn't sent its CONNECT yet. Raises OSError."""
        return RawClient5(node.ports[self.name], tls=self.tls)

    def use_password(self, password):
        self.credentials = {"username": self.name, "password": password.encode()}

    def pass_name_to(self, password):
        self.successor = {"username": self.name, "password": password.encode()}


class Anonymous(Visitor):
    method = login_methods.Anonymous

    def configure(self, auth):
        self.user = None
        self.listener["auth"]["anonymous"] = True


class FileSecret(Visitor):
    method = login_methods.FileUsers
    section = "password_file"

    @property
    def file(self):
        return self.accounts.password_file

    def configure(self, auth):
        auth["password_file"] = str(self.file)
        self.use_password(self.set_secret())

    def set_secret(self):
        secret, hashed = generate_secret()
        change_users(self.file, {self.name: hashed})
        return secret

    def remove(self):
        change_users(self.file, {self.name: None})


class FilePassword(FileSecret):
    """A person's password, whose hash the broker checks in another thread."""

    def set_secret(self):
        password = secrets.token_hex(8)
        change_users(self.file, {self.name: _CHEAP_ARGON2.hash(password)})
        return password


class ListenerFile(FileSecret):
    section = None
    is_variant = True

    @property
    def file(self):
        return self.accounts.listener_password_file

    def configure(self, auth):
        self.listener["auth"]["password_file"] = str(self.file)
        self.use_password(self.set_secret())


class OverWebSocket(FileSecret):
    is_variant = True

    def configure(self, auth):
        super().configure(auth)
        self.listener["websocket"] = "/mqtt"

    def dial(self, node):
        client = super().dial(node)
        client.socket = WebSocket(client.socket)
        return client


class StoredUser(Visitor):
    method = login_methods.StoredSecrets
    section = "password_file"

    def configure(self, auth):
        auth["password_file"] = str(self.accounts.password_file)

    def enrol(self):
        self.use_password(self.generate())

    def generate(self, *options):
        """Return a new secret."""
        table = self.site.run("users", "generate", "--stored", *options, self.name)
        return table.split()[-1].split(",")[1]


class StoredUserWithClaim(StoredUser):
    """Its permissions come from a stored claim. It logs in like its parent, so it is not in LOGINS."""

    def configure(self, auth):
        super().configure(auth)
        auth["stored_claims"] = ["areas"]
        self.rule["claims"] = {"stored.areas": self.name}

    def enrol(self):
        super().enrol()
        self.site.run("users", "claims", self.name, "--add", f"areas={self.name}")


class Token(Visitor):
    method = TokenLogins
    section = "jwt"

    def configure(self, auth):
        auth["jwt"] = {"issuer": _ISSUER, "audience": AUDIENCE, "jwks": str(self.accounts.jwks_file)}
        key = self.accounts.signing_keys[self.name] = Key(self.name)
        claims = {"iss": _ISSUER, "aud": AUDIENCE, "sub": self.name, "exp": int(time.time()) + 3600}
        self.user = f"jwt-{self.name}"
        self.use_password(key.sign(claims).decode())


class Certificate(Visitor):
    method = login_methods.RequiredCertificates
    tls_keys = (("login", "certificate"), ("require_certificate", True))

    def configure(self, auth):
        accounts = self.accounts
        self.certificate = accounts.authority.client(self.name)
        files = {
            "certfile": str(accounts.server_certificate.both),
            "cafile": str(accounts.authority.cafile),
            "crlfile": str(accounts.crl_file),
        }
        self.listener["tls"] = files | dict(self.tls_keys)
        self.tls = ssl.create_default_context(cafile=accounts.authority.cafile)
        self.tls.load_cert_chain(self.certificate.both)


class OptionalCertificate(Certificate):
    method = login_methods.OptionalCertificates
    tls_keys = ()


class CertificateAndSecret(Certificate, FileSecret):
    method = login_methods.FileUsers
    tls_keys = (("login", "password"), ("require_certificate", True))
    is_variant = True

    def configure(self, auth):
        Certificate.configure(self, auth)
        FileSecret.configure(self, auth)


class PresharedKey(Visitor):
    method = login_methods.RequiredCertificates

    def configure(self, auth):
        self.listener["psk"] = {"file": str(self.accounts.key_file)}
        self.tls = device_context(self.name, self.set_secret())

    def set_secret(self):
        self.accounts.preshared_keys[self.name] = secrets.token_hex(16)
        return self.accounts.preshared_keys[self.name]

    def remove(self):
        del self.accounts.preshared_keys[self.name]


class _OutsideUser(Visitor):
    """A user whose password the broker can't check itself. `passwords` is the table that has it."""

    method = login_methods.PluginUsers

    def set_secret(self):
        self.passwords[self.name] = secrets.token_hex(8)
        return self.passwords[self.name]

    def remove(self):
        del self.passwords[self.name]


class Plugin(_OutsideUser):
    section = "plugins"

    def configure(self, auth):
        options = {"users": {"file": str(self.accounts.plugin_file)}}
        auth["plugins"] = {"tests.server.doors.plugin.ListedUsers": options}
        self.passwords = self.accounts.plugin_users
        self.use_password(self.set_secret())


class Backend(_OutsideUser):
    section = "backend"
    is_alone = True  # the service would refuse the plugin's users

    def configure(self, auth):
        login = {"url": self.accounts.service_url, "fields": {"username": "%u", "password": "%P"}}
        auth["backend"] = {"answer": "json", "login": login}
        self.passwords = self.accounts.service_users
        self.use_password(self.set_secret())


LOGINS = (
    Anonymous,
    FileSecret,
    FilePassword,
    ListenerFile,
    OverWebSocket,
    StoredUser,
    Token,
    Certificate,
    OptionalCertificate,
    CertificateAndSecret,
    PresharedKey,
    Plugin,
    Backend,
)
