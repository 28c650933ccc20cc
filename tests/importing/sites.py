"""Generates a site of mosquitto from a seed: its files, its clients, and what they do before and after a move."""

import base64
import getpass
import hashlib
import json
import os
import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

# The program under test. With version 2.1 in PREFIX/sbin, the sites also use its plugins in PREFIX/lib.
PROGRAM = os.environ.get("SITE_MOSQUITTO", "mosquitto")
LIBRARIES = Path(PROGRAM).parent.parent / "lib"
HAS_FILE_PLUGINS = (LIBRARIES / "mosquitto_acl_file.so").exists()
_ROLE_PLUGIN = "mosquitto_dynamic_security.so"
_FOLDERS = [LIBRARIES] if HAS_FILE_PLUGINS else [Path("/usr/lib"), *Path("/usr/lib").glob("*-linux-*")]
ROLE_PLUGIN = next((folder / _ROLE_PLUGIN for folder in _FOLDERS if (folder / _ROLE_PLUGIN).exists()), None)

USERS = ("anna", "ben", "carla")
PROBE = "probe"  # this user sends the marks on `sync/`, which every client may read
TOPICS = ("a/1", "a/2", "a/anna", "b/1", "b/ben", "c/1", "$own/1")
FILTERS = ("a/#", "b/#", "c/#", "+/1", "a/1", "b/ben", "$own/#", "#")
_ROOTS = ("a", "b", "c", "$own")
_SALT = b"twelve bytes"
_DIGEST = hashlib.pbkdf2_hmac("sha512", b"secret", _SALT, 101)
PASSWORD = {"iterations": 101, "salt": base64.b64encode(_SALT).decode(), "password": base64.b64encode(_DIGEST).decode()}
HASH = "$7${iterations}${salt}${password}".format(**PASSWORD)


class Client(NamedTuple):
    name: str
    listener: int
    user: str | None
    password: bytes
    is_persistent: bool
    is_v5: bool


class Route(NamedTuple):
    """A `topic` line for all topics below a root."""

    root: str
    direction: str
    qos: int
    prefix: str  # on the other broker


class Bridge(NamedTuple):
    name: str
    routes: list[Route]
    lines: list[str]
    state_topic: str

    @property
    def mark_qos(self):
        """A mark must not overtake a message."""
        return max(route.qos for route in self.routes)


@dataclass
class Site:
    seed: int
    lines: list[str] = field(default_factory=list)  # with {0} and {1} for the ports of the listeners
    files: dict[str, str] = field(default_factory=dict)
    listeners: int = 1
    has_roles: bool = False
    bridges: list[Bridge] = field(default_factory=list)
    clients: list[Client] = field(default_factory=list)
    steps: list[tuple] = field(default_factory=list)  # the name of a method of `World`, and its arguments

    def write(self, folder, ports, bridge_ports):
        """Write the files, and return the path of mosquitto.conf."""
        lines = [f"user {getpass.getuser()}", "set_tcp_nodelay true", f"persistence_location {folder}/"]
        lines += [line.format(*ports) for line in self.lines]
        for bridge, port in zip(self.bridges, bridge_ports, strict=True):
            lines += [f"connection {bridge.name}", f"address 127.0.0.1:{port}", f"clientid site-{bridge.name}"]
            lines += [
                f'topic {root}/# {way} {qos} "" {prefix}'.removesuffix(' "" ')
                for root, way, qos, prefix in bridge.routes
            ]
            lines += [f"topic sync/{way}/{bridge.name} {way} {bridge.mark_qos}" for way in ("in", "out")]
            lines += ["restart_timeout 1 2", *bridge.lines]
        for name, text in {**self.files, "mosquitto.conf": "\n".join(lines) + "\n"}.items():
            (folder / name).write_text(text)
            (folder / name).chmod(0o600)
        return folder / "mosquitto.conf"


def generate(seed):
    chance, site = random.Random(seed), Site(seed)
    _add_listeners(chance, site)
    # Each root enters over at most one bridge, and never returns to it, so there are no loops.
    for name, entering in list(zip(("north", "south"), (_ROOTS[::2], _ROOTS[1::2]), strict=True))[
        : chance.randint(1, 2)
    ]:
        site.bridges.append(_bridge(chance, name, entering))
    for number in range(chance.randint(4, 6)):
        user = chance.choice([*USERS, *USERS, None, None])
        password = b"wrong" if chance.random() < 0.05 else b"secret"
        listener = chance.randrange(site.listeners)
        site.clients.append(
            Client(f"client-{number}", listener, user, password, chance.random() < 0.7, chance.random() < 0.3)
        )
    site.steps = [*_steps(chance, site, is_first=True), ("move",), *_steps(chance, site, is_first=False)]
    return site


def _add_listeners(chance, site):
    site.listeners = chance.randint(1, 2)
    kind = chance.choice(["open", "passwords", "rules", "rules", "roles", "roles"])
    kind = "rules" if kind == "roles" and ROLE_PLUGIN is None else kind
    site.has_roles = kind == "roles"
    is_per_listener = not site.has_roles and chance.random() < 0.4
    site.lines += ["per_listener_settings true"] * is_per_listener
    # With this line, mosquitto 2.0.11 itself drops some queued messages with QoS 1 and 2.
    site.lines += ["queue_qos0_messages true"] * (chance.random() < 0.2 and HAS_FILE_PLUGINS)
    for number in range(site.listeners):
        site.lines.append(f"listener {{{number}}} 127.0.0.1")
        if is_per_listener or not number:
            site.lines.append(f"allow_anonymous {'true' if kind == 'open' or chance.random() < 0.6 else 'false'}")
            site.lines += _security(chance, site, kind, number)
    has_sqlite = HAS_FILE_PLUGINS and chance.random() < 0.6
    site.lines.append(f"global_plugin {LIBRARIES}/mosquitto_persist_sqlite.so" if has_sqlite else "persistence true")


def _security(chance, site, kind, number):
    if kind == "roles":
        site.files["roles.json"] = json.dumps(random_roles(chance))
        return [f"plugin {ROLE_PLUGIN}", "plugin_opt_config_file roles.json"]
    files = {}
    if kind != "open":
        files["password_file"] = "".join(f"{user}:{HASH}\n" for user in (PROBE, *USERS))
    if kind == "rules":
        files["acl_file"] = _acl(chance)
    lines = []
    for keyword, text in files.items():
        site.files[name := f"{keyword}-{number}"] = text
        as_plugin = [f"plugin {LIBRARIES}/mosquitto_{keyword}.so", f"plugin_opt_{keyword} {name}"]
        lines += as_plugin if HAS_FILE_PLUGINS and chance.random() < 0.6 else [f"{keyword} {name}"]
    return lines


def _acl(chance):
    def rules(keyword, filters, most):
        permissions = ("read", "write", "readwrite", "readwrite", "readwrite", "deny")
        pairs = [(chance.choice(permissions), chance.choice(filters)) for _ in range(chance.randint(0, most))]
        return [
            f"{keyword} {permission} {topic}" for permission, topic in pairs if (permission, topic) != ("deny", "#")
        ]

    lines = rules("topic", FILTERS, 4)
    for user in USERS:
        lines += [f"user {user}", *rules("topic", FILTERS, 5)]
    lines += [f"user {PROBE}", "topic #", "topic $own/#", "topic read $SYS/#", "pattern read sync/all"]
    return "\n".join([*lines, *rules("pattern", ("+/%u", "a/%u", "c/#"), 2)]) + "\n"


def random_roles(chance):
    """Return the content of a dynamic-security.json."""

    def some(key, names):
        return [{key: name, "priority": chance.randint(-1, 1)} for name in chance.sample(names, chance.randint(1, 2))]

    def allowed(*topics):
        kinds = ("publishClientSend", "publishClientReceive", "subscribePattern")
        return [{"acltype": kind, "topic": topic, "allow": True} for kind in kinds for topic in topics]

    kinds = ["publishClientSend", "publishClientReceive", "subscribePattern"] * 2 + ["subscribeLiteral"]
    names, first = ["r1", "r2", "r3", "r4"], [{"rolename": "marks", "priority": 9}]
    roles = [
        {"rolename": "marks", "acls": allowed("sync/all")},
        {"rolename": PROBE, "acls": allowed("#", "$own/#", "$SYS/#")},
    ]
    for name in names:
        entries = dict.fromkeys((chance.choice(kinds), chance.choice(FILTERS)) for _ in range(chance.randint(2, 7)))
        acls = [
            {"acltype": kind, "topic": topic, "allow": chance.random() < 0.75, "priority": chance.randint(0, 2)}
            for kind, topic in entries
        ]
        roles.append({"rolename": name, "acls": acls})
    clients = [{"username": user, **PASSWORD, "roles": first + some("rolename", names)} for user in USERS]
    clients[-1]["disabled"] = chance.random() < 0.2
    clients.append({"username": PROBE, **PASSWORD, "roles": [{"rolename": PROBE}]})
    groups = [
        {"groupname": name, "roles": first + some("rolename", names), "clients": some("username", USERS)}
        for name in "gh"
    ]
    defaults = {kind: chance.random() < share for kind, share in ((kinds[0], 0.4), (kinds[1], 0.7), ("subscribe", 0.3))}
    return {"defaultACLAccess": defaults, "clients": clients, "groups": groups, "roles": roles, "anonymousGroup": "g"}


def _bridge(chance, name, entering):
    routes = []
    for root in chance.sample(_ROOTS, chance.randint(2, 4)):
        direction = chance.choice(["in", "in", "both", "out"]) if root in entering else "out"
        routes.append(Route(root, direction, chance.choice([0, 1, 1, 1, 2]), chance.choice(["", "site/"])))
    options = {
        "cleansession true": 0.3,
        "local_cleansession false": 0.15,
        "bridge_protocol_version mqttv50": 0.3,
        "notifications_local_only true": 0.3,
        f"notification_topic health/{name}/up": 0.5,
    }
    lines = [line for line, share in options.items() if chance.random() < share]
    has_topic = any(line.startswith("notification_topic") for line in lines)
    return Bridge(
        name, routes, lines, f"health/{name}/up" if has_topic else f"$SYS/broker/connection/site-{name}/state"
    )


def _steps(chance, site, *, is_first):
    """Return the steps on one side of the move. An outage of the first side ends on the second one."""
    names = [client.name for client in site.clients]
    steps = [("connect", name) for name in names]
    if not is_first:
        # After a restart, mosquitto 2.0.11 has no `topic` rules for a session until its client has connected.
        has_rules = any(name.startswith("acl_file") for name in site.files)
        steps.insert(len(steps) if has_rules else 0, ("mend",))
    for name in names:
        steps += [("subscribe", name, chance.choice(FILTERS), chance.choice([0, 1, 1, 2])) for _ in range(1 + is_first)]

    def traffic(count):
        for _ in range(count):
            topic, qos, retain = chance.choice(TOPICS), chance.choice([0, 1, 1, 2]), chance.random() < 0.15
            sender = chance.choice([*names, PROBE, PROBE, *(bridge.name for bridge in site.bridges * 3)])
            steps.append(("publish", sender, topic, qos, retain))

    traffic(5 if is_first else 10)
    away = chance.sample(names, len(names) // 2 + is_first)
    steps += [("leave", name) for name in away]
    traffic(5)
    cut = [bridge.name for bridge in site.bridges if chance.random() < (0.4 if is_first else 0.8)]
    steps += [("cut", name) for name in cut]
    traffic(10)
    if not is_first:
        steps += [("mend",), *(("connect", name) for name in away)]
        traffic(5)
    return steps
