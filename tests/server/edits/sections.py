"""For each section of the configuration: a random edit and the probe that sees its effect, or a test that covers it.

The files name their ports and sockets by variables, so that two brokers can run on the same files.
"""

import json
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

PORTS = ("P0", "P1", "P2", "P3")
SOCKETS = ("S0",)
TOKENS = ("a" * 20, "b" * 20)
WATCH = "30ms"
OPERATOR = "ops"  # a listener that no edit changes, through which the probes publish and read
FORWARDED = ("out/1", "out/2")
LAST_FORWARDED = "out/end"  # every bridge and sink forwards this topic
NETWORK = "LOCALHOST"  # `runs.site` lets this spelling count as an address that other machines can reach
PLUGIN = "tests.server.edits.plugin.SharedSecret"
PLUGIN_USER = "erin"
_ADDRESS_KEYS = ("bind", "port", "socket")
_HOSTS = ("localhost", "localhost", NETWORK)


class Choices:
    """Random values."""

    def __init__(self, rng):
        self.pick = rng.choice
        self.sample = rng.sample
        self._rng = rng

    def chance(self, share):
        return self._rng.random() < share

    def some(self, share, **keys):
        return {key: value for key, value in keys.items() if self.chance(share)}

    def file(self, kind):
        return f"{self.pick(['one', 'one', 'two'])}.{kind}"


def first_tree(choices, watch, storage):
    """Return a valid configuration."""
    tls = {"certfile": "one.pem", **choices.some(0.5, cafile="ca.pem")}
    if "cafile" in tls:
        tls |= {"crlfile": "one.crl", "login": "either"}
    is_insecure = choices.chance(0.4)
    address = {"port": "${P0}", **choices.some(0.5 if is_insecure else 0, bind=NETWORK)}
    return {
        "insecure": is_insecure,
        "storage": {"journal_file_bytes": "1MiB", "reserve_bytes": "0B", **storage},
        "reload": {"watch": watch},
        "listeners": {
            OPERATOR: {"port": "${OPERATOR}", "auth": {"anonymous": True}},
            "a": address | choices.some(0.6, tls=tls),
        },
        "auth": {"anonymous": True, "password_file": "one.passwd", **choices.some(0.4, plugins=_plugins(choices))},
        "topics": [{"topic": "out/#", "log": "out"}],
        **choices.some(0.3, http={"port": "${P3}"}),
    }


def first_drop_in(choices):
    """Return a drop-in without which more clients get in, or may do more."""
    return {"auth": choices.pick([{"anonymous": False}, {"acl": _rules(choices)}])}


# Values


def _tls(choices):
    trust = {"cafile": "ca.pem", "login": choices.pick(["either", "password"])}
    trust |= choices.some(0.7, crlfile=choices.file("crl")) | choices.some(0.3, require_certificate=True)
    return {"certfile": choices.file("pem"), **choices.pick([{}, trust])}


def _own_auth(choices):
    return {"anonymous": choices.chance(0.5), **choices.some(0.5, password_file=choices.file("passwd"))}


def _listener(choices):
    if choices.chance(0.2):
        address = {"socket": "${S0}", **choices.some(0.3, socket_access="owner")}
    else:
        address = {"port": f"${{{choices.pick(PORTS)}}}", **choices.some(0.3, bind=choices.pick(_HOSTS))}
    rare = choices.some(
        0.2,
        websocket="/mqtt",
        topic_prefix=choices.pick(["p/", "q/%u/"]),
        auth=_own_auth(choices),
        use_username_as_clientid=True,
        subscription_identifiers=False,
    )
    return address | choices.some(0.4, tls=_tls(choices)) | rare


def _token(choices):
    return {"file": choices.file("token")}


def _plugins(choices):
    return {PLUGIN: {"user": PLUGIN_USER, "secret_key": choices.pick([*TOKENS, "${SECRET}", _token(choices)])}}


def _http(choices):
    optional = choices.some(0.5, token=_token(choices), tls={"certfile": choices.file("pem")})
    return {"port": f"${{{choices.pick(PORTS[1:])}}}", **optional}


def _rules(choices):
    everything = {"allow": ["publish", "subscribe", "replay", "fetch"], "listener": OPERATOR}
    rules = [everything | {"topic": "#"}, everything | {"topic": "$#"}]
    for _ in range(3):
        permissions = choices.pick(["publish", "subscribe", ["publish", "subscribe"]])
        rule = {choices.pick(["allow", "allow", "deny"]): permissions, "topic": choices.pick(["a/#", "b/#", "#"])}
        if "deny" in rule:
            rule["as_written"] = True  # an earlier rule may hide it
        rules.append(rule | choices.some(0.3, user=choices.pick(["alice", "carol"])))
    return rules


def _limits(choices):
    return choices.some(0.5, max_packet="2MiB", receive_maximum=50, max_keep_alive="90s")


def _log_keys(choices):
    return choices.some(0.5, durability=choices.pick(["FAST", "SAFE"]), retention=choices.pick(["7d", "30d"]))


def _change_entries(tree, choices):
    kept = [entry for entry in tree.get("topics", ()) if entry["log"] == "out"]
    entries = [
        {"topic": topic_filter, "log": log, **_log_keys(choices), **choices.some(0.3, expires_after="1h")}
        for topic_filter, log in zip(choices.sample(["a/#", "b/#", "+/x"], 2), choices.sample("klm", 2), strict=True)
    ]
    tree["topics"] = kept + entries[: choices.pick([0, 1, 2, 2])]
    return f"topics = {json.dumps(tree['topics'])}"


def _forwarded(choices):
    return [LAST_FORWARDED, *choices.sample(FORWARDED, choices.pick([1, 2]))]


def _bridge(choices):
    prefix = choices.pick("xyz")
    topics = [{"from": topic, "to": f"{prefix}/%t"} for topic in _forwarded(choices)]
    return {"addresses": ["127.0.0.1:${HUB}"], "notifications": "off", "topics": topics}


def _sink(choices):
    target = {"url": "http://127.0.0.1:${HOOK}/" + choices.pick("xyz"), **choices.some(0.4, token=_token(choices))}
    return {"topics": _forwarded(choices), "http": target}


# Edits. Each returns a description, or None if the file lacks the section to edit.


def _set(path, value_of, tree, choices):
    """Set or remove the key at a dotted path. `*` stands for an existing listener, and `?` for a random name."""
    keys = [choices.pick("abc") if key == "?" else key for key in path.split(".")]
    if "*" in keys:
        keys[1] = _some_listener(tree, choices)
    *parents, last = keys
    is_nested = len(parents) > 1 or parents == ["http"]  # the parent would be invalid with only this key
    if is_nested and (keys[0] not in tree or None in keys):
        return None
    for key in parents:
        tree = tree.setdefault(key, {})
    if last in tree and choices.chance(0.5 if last == "tls" else 0.25):
        del tree[last]
        return f"remove {'.'.join(keys)}"
    tree[last] = value_of(choices)
    return f"{'.'.join(keys)} = {json.dumps(tree[last])}"


def _some_listener(tree, choices):
    return choices.pick([name for name in tree.get("listeners", ()) if name != OPERATOR] or [None])


def _change_listeners(tree, choices):
    if choices.chance(0.6):
        return _set("listeners.?", _listener, tree, choices)
    if (name := _some_listener(tree, choices)) is None:
        return None
    new_name, listener = choices.pick("abc"), tree["listeners"].pop(name)
    if choices.chance(0.5):  # only the address stays
        others = {key: value for key, value in _listener(choices).items() if key not in _ADDRESS_KEYS}
        listener = others | {key: value for key, value in listener.items() if key in _ADDRESS_KEYS}
    tree["listeners"][new_name] = listener
    return f"replace listeners.{name} with listeners.{new_name} = {json.dumps(listener)}"


def _change_auth(tree, choices):
    if choices.chance(0.5):
        return _set("auth.anonymous", _one_of(True, False), tree, choices)
    return _set("auth.password_file", lambda choices: choices.file("passwd"), tree, choices)


def _change_insecure(tree, choices):
    """Add or remove the key. The same edit may move a listener, which then waits for a restart."""
    name = _some_listener(tree, choices)
    listener = tree["listeners"][name] if name and choices.chance(0.6) else {}
    if tree.pop("insecure", False):
        listener.pop("bind", None)
        return f"remove insecure; listeners.{name} = {json.dumps(listener)}"
    tree["insecure"] = True
    if "port" in listener:
        listener["bind"] = NETWORK
    return f"insecure = true; listeners.{name} = {json.dumps(listener)}"


def _change_storage(tree, choices):
    size = tree.setdefault("storage", {})["cache_bytes"] = choices.pick(["8MiB", "16MiB"])
    return f"storage.cache_bytes = {size}"


def _one_of(*values):
    return lambda choices: choices.pick(values)


def _sets(path, value_of):
    return partial(_set, path, value_of)


class Edited(NamedTuple):
    """How a section is edited, and which question in `probes.py` has another answer then."""

    edit: Callable
    question: str
    weight: int = 1


EDITED = {
    "listeners": Edited(_change_listeners, "kind", weight=8),
    "listeners.tls": Edited(_sets("listeners.*.tls", _tls), "certificate", weight=5),
    "listeners.auth": Edited(_sets("listeners.*.auth", _own_auth), "login"),
    "http": Edited(_sets("http", _http), "kind", weight=2),
    "http.token": Edited(_sets("http.token", _token), "token"),
    "http.tls": Edited(_sets("http.tls", lambda choices: {"certfile": choices.file("pem")}), "certificate"),
    "auth": Edited(_change_auth, "login", weight=2),
    "auth.acl": Edited(_sets("auth.acl", _rules), "permissions", weight=2),
    "auth.plugins": Edited(_sets("auth.plugins", _plugins), "secret", weight=3),
    "insecure": Edited(_change_insecure, "setting", weight=3),
    "limits": Edited(_sets("limits", _limits), "login"),
    "reload": Edited(_sets("reload.watch", _one_of("0s", WATCH, WATCH, "1h")), "setting"),
    "memory_budget": Edited(_sets("memory_budget", _one_of("64MiB", "128MiB")), "setting"),
    "storage": Edited(_change_storage, "setting"),
    "topics": Edited(_change_entries, "log", weight=3),
    "defaults": Edited(_sets("defaults", _log_keys), "log"),
    "unmatched": Edited(_sets("unmatched", _one_of("store", "reject")), "publish"),
    "sparkplug_certificates": Edited(_sets("sparkplug_certificates", _one_of(True, False)), "birth"),
    "groups": Edited(_sets("groups.?", lambda choices: {"topic": choices.pick(["jobs/1", "jobs/2"])}), "groups"),
    "bridges": Edited(_sets("bridges.up", _bridge), "forwarded"),
    "bridges.topics": Edited(_sets("bridges.on", _bridge), "forwarded"),
    "sinks": Edited(_sets("sinks.hook", _sink), "forwarded"),
    "sinks.http": Edited(_sets("sinks.web", _sink), "forwarded"),
}

_EXAMPLES = "server/edits/test_examples.py::"
_PROXY = _EXAMPLES + "test_a_proxy_needs_insecure_and_applies_to_new_connections"
_FORWARDERS = _EXAMPLES + "test_an_edited_bridge_or_sink_starts_again_with_the_new_section"

# The test that reloads each other section, relative to tests/.
COVERED_ELSEWHERE = {
    "data_dir": _EXAMPLES + "test_another_data_directory_waits_for_a_restart",
    "logging": _EXAMPLES + "test_a_reload_changes_the_format_of_the_log",
    "listeners.proxy": _PROXY,
    "listeners.psk": "server/test_preshared_keys.py::test_a_reload_ends_the_connections_whose_key_was_removed_or_changed",
    "http.read_token": "server/test_revoking.py::test_http_tokens_follow_a_reload_and_the_read_only_one_changes_nothing",
    "http.tokens": (
        "server/http/test_named_tokens.py::test_a_reload_revokes_a_token_whose_file_or_line_is_gone_and_applies_a_new_role"
    ),
    "auth.jwt": "server/test_token_logins.py::test_a_reload_ends_the_connections_whose_tokens_no_longer_fit",
    "auth.backend": "server/test_backend.py::test_a_wrong_api_key_is_a_health_problem_until_a_reload_reads_the_right_one",
    "topics.corrections": "alarms/test_corrected_probes.py::test_a_held_value_is_evaluated_again_after_each_edit",
    "topics.fields": "alarms/test_clocks.py::test_an_edited_rule_decides_anew_whether_the_last_null_counts",
    "bridges.password": _FORWARDERS,
    "bridges.tls": _FORWARDERS,
    "bridges.proxy": _FORWARDERS,
    "sinks.columns": _FORWARDERS,
    "sinks.parquet": _FORWARDERS,
    "sinks.influxdb": _FORWARDERS,
    "sinks.kafka": _FORWARDERS,
    "sinks.notify": _FORWARDERS,
    "sinks.postgresql": "sinks/test_postgresql.py::test_a_reload_keeps_the_position",
    "sinks.unpack": "sinks/unpack/test_binary_sinks.py::test_a_reload_rereads_the_descriptors_and_a_retry_uses_them",
}
