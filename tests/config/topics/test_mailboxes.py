"""The keys `mailbox`, `mailbox_qos` and `mailbox_full` of a topic entry."""

import pytest

from highway.config.files.yaml_output import to_tree
from highway.errors import ConfigError


def site(mailbox="'commands/%u/#'", keys="expires_after: 1d", earlier="", defaults=""):
    entry = f"  - topic: commands/#\n    mailbox: {mailbox}\n" + "".join(f"    {key}\n" for key in keys.split(", "))
    return f"defaults: {{{defaults}}}\ntopics:\n" + (f"  - {{{earlier}}}\n" if earlier else "") + entry


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        (site("commands/%U/#"), "'%U' in 'commands/%U/#' is not replaced; write %u for the user name or %c"),
        (site("commands/{user}/#"), "'{user}' in 'commands/{user}/#' is not replaced; write %u"),
        (site("commands/{client_id}/#"), "is not replaced; write %c for the client id"),
        (site("commands/${clientid}/#"), "is not set; set it, or write %c for the client id"),
        (site("commands/+/#"), "one whole level of 'commands/+/#' must name the device"),
        (site("commands/pump-%u/#"), "one whole level"),
        (site("commands/%u/%c"), "write + for the others"),
        (site("true"), "write one such as 'commands/%u/#'"),
        (site("command/%u/#"), "matches no topic of this entry, 'commands/#'; write the whole filter"),
        (site(keys="retention: 7d"), "such as `expires_after: 7d`"),
        (site(keys="expires_after: unlimited"), "such as `expires_after: 7d`"),
        (site(keys="expires_after: 1d, delay: 1s"), "`delay`; remove one of them"),
        (site(defaults="delay: 1s"), "give this entry `delay: 0s`"),
        ("defaults:\n  mailbox: commands/%u/#", "`mailbox` is a key of topics"),
    ],
)
def test_a_mistake_gets_one_error_with_its_place_and_a_remedy(load, text, advice):
    with pytest.raises(ConfigError) as raised:
        load(text)
    (line,) = str(raised.value).splitlines()
    assert advice in line.partition(".mailbox: ")[2]


def test_an_invalid_expiry_is_not_also_reported_as_missing(load):
    with pytest.raises(ConfigError) as raised:
        load(site(keys="expires_after: 7x"))
    assert "mailbox:" not in str(raised.value)


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        (site(earlier="topic: commands/+/#, log: a"), "taken by the earlier entry 'commands/+/#'"),
        (site("commands/%u/set", earlier="topic: +/+/set"), "taken by the earlier entry '+/+/set'"),
        (site(earlier="topic: '#'"), "never decides"),
        (site("'%u'"), "matches only topics with a single level"),
        (site("commands/%u/*"), "not a wildcard"),
        (site("commands/%u/"), "write 'commands/%u/#'"),
        (site("commands/%u/{kind}"), "'{kind}' in 'commands/%u/{kind}' is not replaced"),
    ],
)
def test_a_mailbox_that_would_get_no_commands_gets_one_warning(load, text, advice):
    (warning,) = load(text).warnings
    assert advice in warning


@pytest.mark.parametrize(
    "text",
    [
        site(),  # clients may send user names, even if the broker checks none
        site("commands/+/%c"),
        site(earlier="topic: commands/all/#"),
        site(keys="expires_after: 7d"),  # as long as the default retention
        site(keys="expires_after: 30d, retention: unlimited"),
        site(keys="expires_after: 30d", defaults="retention: 30d"),
        site(keys="expires_after: 30d, cleanup: compact", defaults="retention: 1d"),
        site(keys="expires_after: 1d, mailbox_qos: 1, mailbox_full: drop"),
        site(keys="expires_after: 1d, delay: 0s", defaults="delay: 1s"),
        site("commands/%u/set", earlier="topic: +/+/set, per_topic: true"),
    ],
)
def test_a_working_mailbox_gets_no_warning(load, text):
    settings = load(text)
    assert settings.warnings == ()
    assert len(settings.broker.mailboxes) == 1


def test_only_an_entry_with_the_key_stores_it_so_that_an_older_node_reads_the_others(load):
    entries = to_tree(load(site(earlier="topic: commands/all/#")))["topics"]
    assert [entry.get("mailbox", "omitted") for entry in entries] == ["omitted", "commands/%u/#", "omitted"]


@pytest.mark.parametrize(
    ("keys", "qos", "drops", "stored"),
    [
        ("", 1, False, {"mailbox_qos": 1}),
        (", mailbox_qos: 0, mailbox_full: close", 0, False, {"mailbox_qos": 0}),
        (", mailbox_qos: 1", 1, False, {"mailbox_qos": 1}),
        (", mailbox_full: drop", 1, True, {"mailbox_qos": 1, "mailbox_full": "drop"}),
    ],
)
def test_the_options_reach_the_broker_and_are_stored_as_the_last_release_reads_them(load, keys, qos, drops, stored):
    settings = load(site(keys="expires_after: 1d" + keys))
    entry, tree = settings.broker.entries[0], to_tree(settings)["topics"][0]
    assert (entry.mailbox_qos, entry.mailbox_drops) == (qos, drops)
    assert {key: value for key, value in tree.items() if key.startswith("mailbox_")} == stored


@pytest.mark.parametrize("option", ["mailbox_qos: 1", "mailbox_full: drop"])
def test_an_option_without_a_mailbox_gets_a_warning_and_keeps_the_fast_path(load, option):
    settings = load(f"topics: [{{topic: commands/#, {option}}}]")
    (warning,) = settings.warnings
    assert f"{option.partition(':')[0]}: has no effect, because this entry has no `mailbox`" in warning
    assert settings.broker.entries[0].allows_plain


@pytest.mark.parametrize(
    ("option", "advice"),
    [("mailbox_qos: 2", "at most 1"), ("mailbox_qos: true", "whole number"), ("mailbox_full: refuse", "drop")],
)
def test_an_invalid_option_gets_one_error(load, option, advice):
    with pytest.raises(ConfigError) as raised:
        load(site(keys=f"expires_after: 1d, {option}"))
    (line,) = str(raised.value).splitlines()
    assert advice in line.partition(f".{option.partition(':')[0]}: ")[2]


@pytest.mark.parametrize(
    ("keys", "defaults", "place"),
    [
        (", retention: 1h", "", "retention: `retention` (1h)"),
        (", retention: 1h, cleanup: compact", "", "retention: `retention` (1h)"),
        ("", "retention: 1d", "expires_after: `retention` (1d)"),
        ("", "", "expires_after: `retention` (7d)"),
    ],
)
def test_a_command_that_can_outlast_its_record_gets_a_warning_whose_advice_ends_it(load, keys, defaults, place):
    (warning,) = load(site(keys="expires_after: 30d" + keys, defaults=defaults)).warnings
    assert f"{place} is shorter than `expires_after` (30d)" in warning
    advice = warning.split("`")[-2]
    assert load(site(keys=f"expires_after: 30d, {advice}", defaults=defaults)).warnings == ()
