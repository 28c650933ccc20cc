"""The key `expires_after` of a topic entry."""

import pytest

from highway.config.changes.plan import make_plan
from highway.config.files.yaml_output import to_tree
from highway.config.sources import Source
from highway.errors import ConfigError


@pytest.fixture
def load(tmp_path):
    def load(keys="", defaults="", log="valves"):
        path = tmp_path / "highway.yaml"
        path.write_text(f"defaults: {{{defaults}}}\ntopics: [{{topic: valves/#, log: {log}, {keys}}}]\n")
        return Source(path, environ={}).load()

    return load


@pytest.mark.parametrize(("text", "seconds"), [("10m", 600), ("1500ms", 1), ("unlimited", 0)])
def test_the_broker_gets_whole_seconds(load, text, seconds):
    assert load(f"expires_after: {text}").broker.entries[0].expires_after_s == seconds


def test_an_entry_without_the_key_is_stored_as_before_so_that_a_cluster_recognises_it(load):
    assert "expires_after" not in to_tree(load())["topics"][0]


@pytest.mark.parametrize(("keys", "defaults"), [("delay: 10s", ""), ("", "delay: 1m")])
def test_a_delay_that_no_message_would_outlast_is_refused(load, keys, defaults):
    with pytest.raises(ConfigError, match="expires_after: must be longer than the delay"):
        load(f"expires_after: 10s, {keys}", defaults)


def test_the_key_has_no_default_for_all_entries(load):
    with pytest.raises(ConfigError, match=r"defaults\.expires_after"):
        load(defaults="expires_after: 10s")


@pytest.mark.parametrize("before", [{}, {"keys": "expires_after: 1h"}, {"log": "former"}])
def test_a_reload_says_that_the_key_applies_to_new_messages(load, before):
    changes = make_plan(load(**before), load("expires_after: 10m")).changes
    assert any("expires_after" in line and line.endswith("10m for new messages") for line in map(str, changes))
