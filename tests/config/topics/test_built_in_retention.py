"""A retention time that nobody has written stays built in, wherever the configuration is copied to."""

import json

import pytest
import yaml

from highway.config import Source
from highway.config.changes.plan import in_force, make_plan
from highway.config.files.yaml_output import to_yaml
from highway.config.last_run import LAST_GOOD, LastRun, read_last_run
from highway.server.cluster.shared_topics import SharedTopics
from highway.storage.settings import DAY_MS
from tests.harness.commands import highway

SITES = {
    "topics: [{topic: a/#}]": {"a": (7, True), "other": (90, True)},
    "topics: [{topic: a/#, per_topic: true, retention_bytes: 1GiB}]": {"a": (7, True), "other": (90, True)},
    "topics: [{topic: a/#, retention: 7d}]": {"a": (7, False), "other": (90, True)},
    "topics: [{topic: a/#}]\ndefaults: {retention: 7d}": {"a": (7, False), "other": (7, False)},
    "topics: [{topic: a/#}]\ndefaults: {retention: 2d}": {"a": (2, False), "other": (2, False)},
    "topics: [{topic: a/#, retention: 9d}]\ndefaults: {retention: 1h}": {"a": (9, False), "other": (1, True)},
    "topics: [{topic: '#', log: other}]": {"other": (7, True)},
    "topics: [{topic: '#', log: other, retention: 7d}]": {"other": (7, False)},
    "topics: [{topic: '#', log: other, retention: 90d}]": {"other": (90, False)},
}


@pytest.fixture
def load(tmp_path):
    def load(text):
        (tmp_path / "c.yaml").write_text(text)
        return Source(tmp_path / "c.yaml", environ={}).load()

    return load


def retention_of(settings):
    return {log.name: (log.retention_ms // DAY_MS, log.retention_is_built_in) for log in settings.logs}


def stored_by(settings):
    """Return the topic entries that the first node of a cluster stores."""
    _, stored = SharedTopics(settings, lambda _: None, allows_trim=False).choose_logs(None, True)
    return stored


def joining(settings, stored):
    node = SharedTopics(settings, lambda _: None, allows_trim=False)
    node.choose_logs(stored, False)
    return node.at_start


@pytest.mark.slow
@pytest.mark.parametrize(("text", "expected"), SITES.items())
def test_only_a_time_that_nobody_has_written_is_built_in(load, text, expected):
    settings, other_site = load(text), load("topics: [{topic: b/#}]\ndefaults: {retention: 3d}")
    assert retention_of(settings) == expected
    assert retention_of(in_force(other_site, settings)) == expected
    assert retention_of(load(to_yaml(settings))) == expected
    assert retention_of(joining(other_site, stored_by(settings))) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "is_built_in"),
    [
        ("topics: []", True),
        ("defaults: {retention: 1h}", True),
        ("defaults: {retention: 2d}", False),
        ("defaults: {retention_bytes: 1GiB}", False),
        ("topics: [{topic: '#', log: other, retention_bytes: 256MiB}]", False),
    ],
)
def test_only_a_size_that_nobody_has_written_is_built_in(load, text, is_built_in):
    settings, other_site = load(text), load("defaults: {retention: 3d}")
    for copy in settings, load(to_yaml(settings)), joining(other_site, stored_by(settings)):
        assert next(log.size_is_built_in for log in copy.logs if log.name == "other") == is_built_in


def test_the_output_of_config_show_has_the_same_meaning(load, tmp_path):
    settings = load("topics: [{topic: a/#}, {topic: b/#, retention: 7d}]")
    shown = json.loads(highway("config", "show", "--json", tmp_path / "c.yaml").out)
    assert [entry["retention"] for entry in shown["topics"]] == ["7d", "7d", "90d"]
    assert retention_of(load(highway("config", "show", tmp_path / "c.yaml").out.decode())) == retention_of(settings)


def test_the_day_that_an_earlier_release_stored_for_other_stays_built_in(load):
    tree = yaml.safe_load(to_yaml(load("topics: []")))
    tree["topics"][0]["retention"] = "1d"
    stored = json.dumps({"topics": tree["topics"], "unmatched": "store"}).encode()
    assert retention_of(load(yaml.safe_dump(tree))) == {"other": (1, True)}
    assert retention_of(joining(load("topics: []"), stored)) == {"other": (1, True)}


def test_last_good_still_stands_in_for_a_damaged_record_of_the_last_run(load, tmp_path):
    settings = load("topics: [{topic: a/#}]")
    (tmp_path / LAST_GOOD).write_text(to_yaml(settings))
    limits = {
        name: kept._replace(retention_is_built_in=False, size_is_built_in=False)
        for name, kept in LastRun.of(settings).logs.items()
    }
    assert read_last_run(tmp_path).logs == limits


def test_a_reload_lists_a_default_time_that_is_now_written(load):
    unwritten, written = load("topics: [{topic: a/#}]"), load("topics: [{topic: a/#, retention: 7d}]")
    assert not make_plan(unwritten, unwritten).changes
    (change,) = make_plan(unwritten, written).changes
    assert str(change).startswith("topics.a.retention: no longer built in")
    (change,) = make_plan(written, unwritten).changes
    assert str(change).startswith("topics.a.retention: now built in")


def test_a_mailbox_keeps_the_qos_that_an_earlier_release_stored_for_the_cluster(load):
    settings = load("topics: [{topic: c/#, mailbox: c/%c/#, expires_after: 1d, mailbox_qos: 0}]")
    shared = json.loads(stored_by(settings))
    del shared["topics"][0]["mailbox_qos"]
    assert joining(settings, json.dumps(shared).encode()).broker.entries[0].mailbox_qos == 0
