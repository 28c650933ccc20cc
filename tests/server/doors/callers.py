"""The ways to use the HTTP port, and the ways to take that access away."""

import secrets
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from tests.server.doors.routes import ACKNOWLEDGE, ADMIN, PUBLIC, READ
from tests.server.doors.site import RELOAD, RESTART

NOTHING = PUBLIC - 1

# The key of `http` that has the caller's token, and its role. The named tokens are listed by the names of their roles.
CALLERS = {
    "no token": (None, ADMIN),
    "token": ("token", ADMIN),
    "read_token": ("read_token", READ),
    "read": ("tokens", READ),
    "acknowledge": ("tokens", ACKNOWLEDGE),
    "admin": ("tokens", ADMIN),
}
_NAMED = ("admin", "acknowledge", "read")


class Caller:
    """A program that uses the HTTP port. Creating it adds its token to the site's configuration."""

    def __init__(self, site, name):
        self.site = site
        self.name = name
        self.key, self.role = CALLERS[name]
        self.headers = {}
        self.section = site.config["http"] = {}
        if self.key is None:
            return
        self.section["token"] = new_token(site)  # the other tokens need it
        if self.key == "read_token":
            self.section["read_token"] = new_token(site)
        elif self.key == "tokens":
            self.section["tokens"] = {name: new_token(site) | {"role": name}}
        self.file = Path(self.entry["file"])
        self.headers = {"Authorization": f"Bearer {self.file.read_text()}"}

    @property
    def entry(self):
        return self.section["tokens"][self.name] if self.key == "tokens" else self.section[self.key]


def new_token(site):
    return {"file": site.write_secret(site.new_name("token"), secrets.token_hex(16))}


class Revocation(NamedTuple):
    take: Callable
    callers: tuple  # a sample has only the first
    role: int  # what the caller may do afterwards
    ways: tuple
    is_variant: bool  # whether it differs so little from another that a sample leaves it out


REVOCATIONS = []


def revocation(*callers, role=PUBLIC, ways=(RELOAD, RESTART), is_variant=False):
    def add(take):
        REVOCATIONS.append(Revocation(take, callers, role, ways, is_variant))
        return take

    return add


@revocation("token", "read_token", *_NAMED)
def replace_token(caller):
    caller.file.write_text(secrets.token_hex(16))


@revocation("read_token", *_NAMED)
def remove_token(caller):
    del caller.section[caller.key]


@revocation(*_NAMED)
def delete_file(caller):
    caller.file.unlink()


@revocation("admin", "acknowledge", role=READ)
def lower_role(caller):
    caller.entry["role"] = "read"


@revocation("token", ways=(RESTART,))
def remove_main_token_from_site_with_logins(caller):
    del caller.section["token"]
    add_password_file(caller)


@revocation("no token", "token", role=NOTHING, ways=(RESTART,))
def close_port(caller):
    del caller.site.config["http"]


@revocation("no token")
def add_token(caller):
    caller.section["token"] = new_token(caller.site)


@revocation("no token")
def add_password_file(caller):
    caller.site.config["auth"]["password_file"] = caller.site.write_secret("passwd", "")


@revocation("no token", is_variant=True)
def add_listener_with_password_file(caller):
    auth = {"password_file": caller.site.write_secret("passwd", "")}
    caller.site.config["listeners"]["devices"] = {"auth": auth}


@revocation("no token", is_variant=True)
def add_rules(caller):
    caller.site.config["auth"]["acl"] = [{"allow": "subscribe", "topic": "public/#"}]


@revocation("no token", is_variant=True)
def add_plugin(caller):
    caller.site.config["auth"]["plugins"] = {"tests.server.doors.plugin.ListedUsers": {"users": "{}"}}


@revocation("no token", is_variant=True)
def leave_only_private_socket(caller):
    caller.site.config["listeners"].clear()
