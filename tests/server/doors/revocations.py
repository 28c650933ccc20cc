"""The ways to take a visitor's MQTT access away, and the logins to which each one applies."""

from collections.abc import Callable
from dataclasses import dataclass

from highway.config.auth.passwords import change_users
from tests.harness.access import add_users
from tests.harness.certificates import Authority
from tests.harness.commands import highway
from tests.server.doors import logins
from tests.server.doors.entrances import log_in
from tests.server.doors.logins import LOGINS
from tests.server.doors.site import COMMAND, RELOAD, RESTART


@dataclass(frozen=True)
class Revocation:
    """`take` edits the configuration or the accounts, or runs a command."""

    take: Callable
    logins: tuple
    sample: tuple = ()  # the logins that a sample has, if the revocation works alike for all
    is_command: bool = False  # it needs no reload, and must survive a restart
    locks_out: bool = True  # otherwise the visitor can still log in, but has lost its permissions
    spares_others: bool = True  # whether the other users of the same login method keep their access
    may_lag: bool = False  # whether connections may close a moment after the command or the reload has returned
    restarts: bool = False  # whether `take` itself restarts the site
    undo: Callable | None = None  # for what would get in the way of later tests

    @property
    def name(self):
        return self.take.__name__

    @property
    def ways(self):
        return (COMMAND if self.is_command else RELOAD, RESTART)

    def samples(self, login):
        return login in self.sample if self.sample else not login.is_variant


REVOCATIONS = []


def revocation(*kinds, **options):
    """Add a revocation for these logins and their subclasses."""

    def add(take):
        chosen = tuple(login for login in LOGINS if issubclass(login, kinds)) or kinds
        REVOCATIONS.append(Revocation(take, chosen, **options))
        return take

    return add


_NAMED = tuple(login for login in LOGINS if login is not logins.Anonymous)
_WITH_OWN_SECRET = (logins.FileSecret, logins.PresharedKey, logins.Plugin, logins.Backend)
_TWO_LOGINS = (logins.Anonymous, logins.StoredUser)
_FOUR_LOGINS = (logins.Anonymous, logins.FileSecret, logins.Token, logins.Certificate)


@revocation(*_WITH_OWN_SECRET)
def remove_user(visitor):
    visitor.remove()


@revocation(*_WITH_OWN_SECRET, may_lag=True)
def replace_secret(visitor):
    visitor.set_secret()


@revocation(logins.StoredUser, is_command=True)
def remove_stored_user(visitor):
    visitor.site.run("users", "rm", "--stored", visitor.name)


@revocation(logins.StoredUser, is_command=True)
def recreate_stored_user(visitor):
    remove_stored_user(visitor)
    visitor.pass_name_to(visitor.generate())


@revocation(logins.StoredUser)
def give_stored_name_to_file(visitor):
    remove_stored_user(visitor)
    visitor.successor = add_users(visitor.accounts.password_file, visitor.name)[visitor.name]


@revocation(logins.FileSecret, may_lag=True)
def recreate_file_user(visitor):
    """The broker never sees the file without the name."""
    assert highway("users", "rm", visitor.name, "--file", visitor.file).code == 0
    visitor.pass_name_to(visitor.set_secret())


@revocation(logins.FileSecret, restarts=True)
def delete_line_then_give_name_away(visitor):
    visitor.remove()
    visitor.site.restart()
    visitor.pass_name_to(visitor.set_secret())


@revocation(logins.StoredUser, is_command=True, may_lag=True)
def end_old_secret(visitor):
    visitor.generate("--replace", "--old-until", "now")


@revocation(logins.StoredUser, is_command=True, may_lag=True)
def use_new_secret(visitor):
    new = {"username": visitor.name, "password": visitor.generate("--replace").encode()}
    client = log_in(visitor.dial(visitor.site.nodes[0]), f"{visitor.name}-switched", **new)
    client.leave()


def _remove_if_stored(visitor):
    visitor.site.nodes[0].run("users", "rm", "--stored", visitor.name)


@revocation(logins.StoredUser, restarts=True, undo=_remove_if_stored)
def hide_by_file_then_delete_line(visitor):
    add_users(visitor.accounts.password_file, visitor.name)
    visitor.site.restart()
    change_users(visitor.accounts.password_file, {visitor.name: None})


@revocation(logins.StoredUserWithClaim, is_command=True, locks_out=False)
def remove_claim(visitor):
    visitor.site.run("users", "claims", visitor.name, "--remove", f"areas={visitor.name}")


@revocation(*_NAMED, sample=_FOUR_LOGINS, is_command=True)
def ban_user(visitor):
    visitor.site.run("ban", "user", visitor.user)


@revocation(*LOGINS, sample=_TWO_LOGINS, is_command=True)
def ban_client_ids(visitor):
    for client_id in visitor.client_ids:
        visitor.site.run("ban", "client", client_id)


def _lift_address_ban(visitor):
    visitor.site.nodes[0].run("ban", "rm", "address", "127.0.0.1")


@revocation(*LOGINS, sample=_TWO_LOGINS, is_command=True, spares_others=False, undo=_lift_address_ban)
def ban_address(visitor):
    visitor.site.run("ban", "address", "127.0.0.1")


@revocation(logins.Certificate)
def revoke_certificate(visitor):
    visitor.accounts.revoked.append(visitor.certificate)


@revocation(logins.Certificate)
def replace_ca(visitor):
    other = Authority(visitor.accounts.folder / f"authority-{visitor.name}")
    visitor.listener["tls"] |= {"cafile": str(other.cafile), "crlfile": str(other.revoke())}


@revocation(logins.Token)
def remove_signing_key(visitor):
    del visitor.accounts.signing_keys[visitor.name]


@revocation(logins.Token)
def decline_tokens_at_listener(visitor):
    visitor.listener["auth"]["jwt"] = False
    _give_listener_another_file(visitor)  # a listener needs some way to log in


@revocation(logins.Token, spares_others=False)
def change_audience(visitor):
    visitor.site.config["auth"]["jwt"]["audience"] = "another"


@revocation(logins.Anonymous)
def turn_off_anonymous(visitor):
    visitor.listener["auth"]["anonymous"] = False
    _give_listener_another_file(visitor)


@revocation(logins.FileSecret, logins.StoredUser)
def give_listener_another_file(visitor):
    _give_listener_another_file(visitor)


def _give_listener_another_file(visitor):
    path = visitor.accounts.folder / "other-passwd"
    add_users(path, "somebody")
    visitor.listener["auth"]["password_file"] = str(path)


@revocation(logins.StoredUser, logins.FilePassword, logins.Token, logins.Plugin, logins.Backend, spares_others=False)
def remove_login_method(visitor):
    config = visitor.site.config
    config["auth"].pop(visitor.section, None)
    path = visitor.accounts.folder / "other-passwd"
    add_users(path, "somebody")
    for listener in config["listeners"].values():  # each one needs some way to log in
        listener["auth"]["password_file"] = str(path)


@revocation(*LOGINS, sample=_TWO_LOGINS)
def remove_listener(visitor):
    del visitor.site.config["listeners"][visitor.name]


@revocation(*LOGINS, sample=_FOUR_LOGINS, locks_out=False)
def add_deny_rule(visitor):
    who = {"listener": visitor.name} if visitor.user is None else {"user": visitor.user}
    visitor.site.config["auth"]["acl"].insert(0, {"deny": ["publish", "subscribe"], "topic": visitor.topics, **who})


@revocation(*LOGINS, sample=_TWO_LOGINS, locks_out=False)
def remove_allow_rule(visitor):
    visitor.site.config["auth"]["acl"].remove(visitor.rule)
