"""Reads dynamic-security.json, the users, groups and roles of mosquitto's plugin for dynamic security.

Like the plugin, this module ignores the case of keys, takes the first of two entries with one name, and skips
references to names that don't exist. The plugin also skips a value of a wrong type. This module raises an error
instead, because the value may have been meant to restrict access.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from highway.config.sections import valid_filter
from highway.mqtt.wire import text_fault

# The `acltype` values, in lower case. SEND, RECEIVE and SUBSCRIBE are the keys of `defaultACLAccess`.
SEND, RECEIVE = "publishclientsend", "publishclientreceive"
LITERAL, PATTERN, SUBSCRIBE = "subscribeliteral", "subscribepattern", "subscribe"
_UNSUBSCRIBE = ("unsubscribeliteral", "unsubscribepattern")

_MAX_PRIORITY = 100_000  # the plugin clamps priorities to this value
_KINDS = {str: "a text", bool: "true or false", int: "a whole number", list: "a list", dict: "an object"}


class RoleEntry(NamedTuple):
    """What a role allows or denies for a topic filter."""

    kind: str
    topic: str
    allow: bool


@dataclass(frozen=True, slots=True, eq=False)
class Role:
    """A role with its entries, the highest priority first."""

    name: str
    entries: tuple[RoleEntry, ...]
    allows_wildcards: bool = True  # whether subscriptions may contain wildcards


@dataclass(slots=True)
class User:
    """An entry of `clients`. `roles` is in evaluation order: the user's own roles, then the roles of its groups."""

    name: str
    password_hash: str | None  # in the format of a password file
    client_id: str | None
    is_disabled: bool
    roles: list[Role]


@dataclass(slots=True)
class DynamicSecurity:
    """The content of dynamic-security.json."""

    users: dict[str, User] = field(default_factory=dict)
    anonymous_roles: list[Role] = field(default_factory=list)
    # Whether SEND, RECEIVE and SUBSCRIBE are allowed if no entry matches.
    defaults: dict[str, bool] = field(default_factory=dict)


class _Object:
    """A JSON object with its path in the file, for error messages. The methods raise ValueError for invalid values."""

    def __init__(self, value: object, place: str) -> None:
        if not isinstance(value, dict):
            raise ValueError(f"{place or 'the file'}: an object is expected")  # noqa: TRY004  bad input
        self._values = value
        self._place = place

    def place_of(self, key: str) -> str:
        return f"{self._place}.{key}".removeprefix(".")

    def get[T](self, key: str, kind: type[T]) -> T | None:
        value = self._values.get(key.lower())
        if value is not None and type(value) is not kind:
            raise ValueError(f"{self.place_of(key)}: {_KINDS[kind]} is expected")
        if isinstance(value, str) and text_fault(value.encode(errors="surrogatepass")) is not None:
            raise ValueError(f"{self.place_of(key)}: the text has a character that MQTT forbids")
        return value

    def name(self, key: str) -> str:
        name = self.get(key, str)
        if not name:
            raise ValueError(f"{self.place_of(key)}: is missing or empty")
        return name

    def objects(self, key: str) -> Iterator[_Object]:
        for number, value in enumerate(self.get(key, list) or ()):
            yield _Object(value, f"{self.place_of(key)}[{number}]")

    def by_name(self, key: str, name_key: str) -> dict[str, _Object]:
        found: dict[str, _Object] = {}
        for item in self.objects(key):
            found.setdefault(item.name(name_key), item)
        return found

    def rank(self, default: int) -> int:
        """Return a sort key that puts the highest `priority` first."""
        priority = self.get("priority", int)
        return -max(-_MAX_PRIORITY, min(_MAX_PRIORITY, default if priority is None else priority))


def read_dynamic_security(text: str) -> DynamicSecurity:
    """Parse dynamic-security.json. Raises ValueError with the location of the problem, but never with a password."""
    try:
        top = _Object(json.loads(text, object_pairs_hook=_first_of_each_key), "")
    except json.JSONDecodeError as error:
        raise ValueError(f"line {error.lineno}, column {error.colno}: this is not JSON: {error.msg}") from None
    except RecursionError:
        raise ValueError("its lists and objects are nested too deeply") from None
    if all(top.get(key, list) is None for key in ("clients", "groups", "roles")):
        raise ValueError("it has no `clients`, `groups` or `roles`; is it the right file?")
    roles = {name: _role(name, item) for name, item in top.by_name("roles", "rolename").items()}
    found = DynamicSecurity()
    for name, item in top.by_name("clients", "username").items():
        is_disabled = bool(item.get("disabled", bool))
        found.users[name] = User(name, _hash(item), item.get("clientid", str), is_disabled, _roles_of(item, roles))
    groups = top.by_name("groups", "groupname")
    of_group = {name: _roles_of(item, roles) for name, item in groups.items()}
    members = [
        (member.rank(-1), name, user)
        for name, item in groups.items()
        for user, member in item.by_name("clients", "username").items()
    ]
    for _, name, user in sorted(members):
        if user in found.users:
            found.users[user].roles = list(dict.fromkeys(found.users[user].roles + of_group[name]))
    found.anonymous_roles = of_group.get(top.get("anonymousGroup", str) or "", [])
    defaults = _Object(top.get("defaultACLAccess", dict) or {}, "defaultACLAccess")
    found.defaults = {kind: bool(defaults.get(kind, bool)) for kind in (SEND, RECEIVE, SUBSCRIBE)}
    return found


def _first_of_each_key(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    return {key.lower(): value for key, value in reversed(pairs)}


def _role(name: str, item: _Object) -> Role:
    ranked: dict[tuple[str, str], tuple[int, RoleEntry]] = {}
    for acl in item.objects("acls"):
        kind, topic = acl.name("acltype").lower(), acl.name("topic")
        if kind in _UNSUBSCRIBE:
            continue
        if kind not in (SEND, RECEIVE, LITERAL, PATTERN):
            raise ValueError(f"{acl.place_of('acltype')}: {kind!r} is an unknown type; correct or remove the entry")
        try:
            valid_filter(
                topic.replace("$share", "share", 1)
            )  # in `$share/+/a`, the name of the group may be a wildcard
        except ValueError:
            raise ValueError(f"{acl.place_of('topic')}: {topic!r} is not a valid topic filter") from None
        ranked.setdefault((kind, topic), (acl.rank(0), RoleEntry(kind, topic, bool(acl.get("allow", bool)))))
    entries = tuple(entry for _, entry in sorted(ranked.values(), key=lambda pair: pair[0]))
    return Role(name, entries, item.get("allowwildcardsubs", bool) is not False)


def _roles_of(item: _Object, roles: dict[str, Role]) -> list[Role]:
    ranked = sorted((reference.rank(-1), name) for name, reference in item.by_name("roles", "rolename").items())
    return [roles[name] for _, name in ranked if name in roles]


def _hash(client: _Object) -> str | None:
    """Return a client's hash in password file format. mosquitto 2.1 stores it as one string, and 2.0 as three keys."""
    if (encoded := client.get("encoded_password", str)) is not None:
        return encoded
    parts = client.get("iterations", int), client.get("salt", str), client.get("password", str)
    return None if parts[-1] is None else "$7${}${}${}".format(*parts)
