"""The faults that a `Site` has found, each as the shortest run that shows it."""

import pytest

from highway.broker.logs import removed_logs
from tests.broker.model import trace
from tests.broker.model.site.programs import FORMS
from tests.broker.model.site.publishers import BAD_PACKETS
from tests.broker.model.site.site import Site

EMPTY_THE_LOGS = "wait", 61, 31, 31, 1.1
REMOVE_EMPTY_LOGS = "wait", 31, 31, 31, 31


def repeat(setup, *steps):
    trace.repeat(setup, *steps, kind=Site)


def entry(topic_filter, log, durability="SAFE", cleanup="keep", *, max_logs=0):
    return "add_entry", "reload", 0, topic_filter, log, durability, cleanup, max_logs


# Numbered messages.


@pytest.mark.slow
def test_a_message_is_no_duplicate_of_one_in_another_topics_former_log():
    repeat(
        {},
        entry("s/0/#", "north"),
        ("publish_numbered", ["s/0/a", "s/0/a", "s/1/a"], "log"),
        entry("s/0/b", "south"),
        ("remove_entry", "reload", 1),
        ("publish_numbered", ["s/1/a"], "log"),
    )


def test_a_message_is_a_duplicate_of_one_in_its_topics_former_log():
    repeat({}, ("publish_numbered", ["s/0/a"], "topic"), entry("s/0/#", "north"), ("resend_numbered", 1))


# Wills on a full disk.


def test_a_disconnect_on_a_full_disk_discards_the_will():
    repeat(
        {},
        ("fill_disk", "next", False),
        ("device_connects", "pump", False),
        ("device_leaves", "pump", "disconnect"),
        ("balance",),
    )


@pytest.mark.parametrize("has_reserve", [False, True])
def test_a_will_that_is_due_on_a_full_disk_is_published_later(has_reserve):
    repeat(
        {},
        ("device_connects", "pump", True),
        ("fill_disk", "now", has_reserve),
        ("device_leaves", "pump", "lost"),
        ("balance",),
    )


def test_a_waiting_will_precedes_the_first_message_of_its_returning_device():
    repeat(
        {},
        ("device_connects", "pump", False),
        ("fill_disk", "now", True),
        ("device_leaves", "pump", "lost"),
        ("free_disk",),
        ("device_connects", "pump", False),
        ("balance",),
    )


def test_a_reconnect_cancels_a_waiting_will():
    repeat(
        {},
        ("device_connects", "pump", True),
        ("fill_disk", "now", True),
        ("device_leaves", "pump", "lost"),
        ("device_connects", "pump", True),
        ("balance",),
    )


def test_a_device_with_changing_ids_cancels_its_waiting_will_at_each_attempt():
    repeat({}, ("fill_disk", "now", False), *[("device_connects", "stubborn", False)] * 5, ("balance",))


# The offsets of a topic.


def test_a_new_per_topic_entry_continues_above_an_emptied_log():
    repeat(
        {},
        ("publish", ["s/0/a", "s/0/a"], "retained"),
        EMPTY_THE_LOGS,
        entry("s/+/a", "west", max_logs=100),
        ("publish", ["s/0/a"], "retained"),
        ("look_at_retained",),
    )


def test_a_new_entry_continues_above_the_removed_logs_of_its_topics():
    repeat(
        {},
        entry("s/#", "north", cleanup="delete", max_logs=100),
        ("publish", ["s/0/a", "s/0/a"], "retained"),
        EMPTY_THE_LOGS,
        REMOVE_EMPTY_LOGS,
        entry("s/0/#", "east"),
        ("publish", ["s/0/a"], "retained"),
        ("look_at_retained",),
    )


def test_a_topic_that_a_full_entry_has_passed_on_continues_above_its_emptied_log():
    repeat(
        {},
        entry("s/#", "north", max_logs=1),
        ("publish", ["s/1/a", "s/0/a", "s/0/a"], "retained"),
        ("change_entry", "reload", 0, "max_logs", 100),
        EMPTY_THE_LOGS,
        ("stop", "restart"),
        ("publish", ["s/0/a"], "retained"),
        ("look_at_retained",),
    )


def test_a_topic_that_was_rejected_for_a_while_continues_above_its_emptied_log():
    repeat(
        {},
        ("publish", ["s/0/a", "s/0/a"], "retained"),
        EMPTY_THE_LOGS,
        ("reject_unmatched", "reload", True),
        entry("s/0/#", "east"),
        ("publish", ["s/0/a"], "retained"),
        ("look_at_retained",),
    )


@pytest.mark.parametrize("reader", [("subscriber_returns", "valve"), ("resume", "s/1/b")])
def test_a_topic_that_overflowed_is_read_there_although_it_has_returned_to_an_older_log_of_its_own(reader):
    repeat(
        {},
        entry("s/1/#", "east", max_logs=100),
        ("wait", 1),
        ("subscriber_returns", "valve"),
        ("subscriber_leaves", "valve", "disconnect"),
        ("publish", ["s/1/b"]),
        entry("s/1/#", "south", max_logs=1),
        ("publish", ["s/1/a", "s/1/b"]),
        entry("s/1/#", "east", max_logs=100),
        *[EMPTY_THE_LOGS, ("stop", "restart")] * (reader[0] == "resume"),
        reader,
    )


# Resuming by offset.

READ_ONE_AND_MISS_ONE = ("publish", ["s/0/a"]), ("resume", "s/0/a"), ("publish", ["s/0/a"])


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("max_logs", [0, 100])
def test_a_resumed_replay_reports_what_an_emptied_former_log_has_lost(form, max_logs):
    repeat(
        {}, *READ_ONE_AND_MISS_ONE, EMPTY_THE_LOGS, entry("s/+/a", "west", max_logs=max_logs), ("resume", "s/0/a", form)
    )


def test_a_resumed_replay_reports_what_the_new_log_has_lost():
    repeat(
        {},
        entry("s/#", "north"),
        *READ_ONE_AND_MISS_ONE,
        entry("s/0/#", "west", cleanup="delete"),
        ("publish", ["s/0/a"]),
        EMPTY_THE_LOGS,
        ("resume", "s/0/a"),
    )


@pytest.mark.parametrize("later", [REMOVE_EMPTY_LOGS, ("remove_entry", "reload", 0)])
def test_a_resumed_replay_reports_what_the_topics_own_log_has_lost(later):
    own_logs = entry("s/#", "north", cleanup="delete", max_logs=100)
    repeat({}, own_logs, *READ_ONE_AND_MISS_ONE, EMPTY_THE_LOGS, later, ("resume", "s/0/a"))


def test_a_resumed_replay_reports_what_was_lost_while_a_full_entry_passed_the_topic_on():
    repeat(
        {},
        entry("s/#", "north", cleanup="delete", max_logs=1),
        ("publish", ["s/1/a"]),
        *READ_ONE_AND_MISS_ONE,
        EMPTY_THE_LOGS,
        REMOVE_EMPTY_LOGS,
        ("resume", "s/0/a"),
    )


def test_a_resumed_replay_reports_what_a_forgotten_log_may_have_lost(monkeypatch):
    monkeypatch.setattr(removed_logs, "MAX_REMOVED", 1)
    own_logs = entry("s/#", "north", cleanup="delete", max_logs=100)
    steps = EMPTY_THE_LOGS, REMOVE_EMPTY_LOGS, ("publish", ["s/1/a"]), EMPTY_THE_LOGS, REMOVE_EMPTY_LOGS
    repeat({}, own_logs, *READ_ONE_AND_MISS_ONE, *steps, ("resume", "s/0/a"))


def test_a_topic_that_has_no_log_yet_can_be_resumed():
    repeat({}, *READ_ONE_AND_MISS_ONE, entry("s/#", "north", max_logs=100), ("resume", "s/0/a"))
    repeat({}, entry("s/#", "north", max_logs=100), ("wait", 1), ("resume", "s/1/b"))


# The end of a replay.


@pytest.mark.slow
@pytest.mark.parametrize("form", ["properties", "$share"])
@pytest.mark.parametrize("until", ["latest", "past", "soon"])
def test_a_replay_of_a_topic_without_a_log_ends(form, until):
    repeat({}, entry("s/#", "north", max_logs=100), ("export", "s/1/a", form, until, "reads"), ("balance",))


@pytest.mark.parametrize("form", ["properties", "$share"])
def test_the_next_replay_can_start_where_one_has_ended_in_a_former_log(form):
    repeat(
        {},
        ("publish", ["s/0/a"]),
        entry("s/0/#", "north", max_logs=100),
        ("publish", ["s/1/a"]),
        ("export", "s/0/a", form, "latest", "reads"),
        ("resume", "s/0/a"),
    )


@pytest.mark.slow
@pytest.mark.parametrize("form", ["properties", "$replay", "$log"])
@pytest.mark.parametrize("ending", ["stalls", "unsubscribes"])
def test_an_ended_replay_resends_its_messages_in_their_first_form(form, ending):
    repeat(
        {},
        ("publish", ["s/0/b"]),
        ("export", "s/0/b", form, "latest" if ending == "stalls" else "soon", ending),
        ("stop", "restart"),
        ("exporter_returns",),
    )


# The order of a client's packets.


@pytest.mark.slow
@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("why", BAD_PACKETS)
def test_a_close_for_a_bad_packet_waits_for_the_earlier_answers(why, version):
    setup = {"keys": {"acl_denied_closes": True}}
    repeat(
        setup,
        entry("s/#", "north"),
        ("reject_unmatched", "reload", True),
        ("publish_and_be_refused", ["s/0/b"], why, version),
    )


def test_a_publish_does_not_overtake_a_long_subscribe():
    repeat({"turn_filters": 1}, ("subscribe_and_publish", ["s/7/#", "s/1/#", "s/0/#"], ["s/0/a"], "plain", 0, 100))


def test_no_older_value_follows_a_retained_one_from_a_new_log():
    repeat(
        {},
        ("publish", ["s/0/a", "s/1/a"], "retained"),
        entry("s/+/a", "north", max_logs=100),
        ("subscribe_and_publish", ["s/+/a"], ["s/1/a", "s/1/a"], "retained", 0, 100),
    )


def test_a_resume_is_granted_once_a_full_entry_has_passed_the_topic_on():
    repeat(
        {},
        ("add_entry", "reload", 0, "s/+/a", "east", "FAST", "delete", 1),
        ("publish", ["s/1/a", "s/1/a", "s/1/b", "s/1/a"], "large", 2, None),
        ("resume", "s/1/a", "properties"),
        ("wait", 61, 31, 31, 31, 31, 31, 31, 1.1),
        ("publish", ["s/0/a"], "plain", 1, None),
        ("resume", "s/1/a", "properties"),
        ("publish", ["s/1/a"], "plain", 1, None),
        ("resume", "s/1/a", "properties"),
        ("balance",),
    )


# Stops.


def test_a_replay_is_told_of_a_former_log_whose_deletion_a_kill_has_undone():
    repeat(
        {},
        entry("s/#", "west", cleanup="compact"),
        ("publish", ["s/0/a", "s/0/b", "s/1/a", "s/1/b"]),
        ("wait", 61, 31, 1.1),
        entry("s/+/b", "west", cleanup="delete"),
        ("add_entry", "restart", 0, "s/+/a", "south", "SAFE", "keep", 0),
        entry("s/+/b", "north", "BALANCED", "compact"),
        ("stop", "kill"),
        ("resume", "s/1/a"),
    )


def test_a_replay_is_not_told_of_offsets_that_an_unused_log_has_skipped():
    repeat(
        {},
        entry("s/0/#", "north", "FAST", "delete", max_logs=1),
        ("publish", ["s/0/a", "s/0/b", "s/1/a", "s/1/b"]),
        ("change_entry", "restart", 0, "max_logs", 100),
        EMPTY_THE_LOGS,
        ("undo_edit", "reload"),
        ("add_entry", "reload", 2, "s/0/a", "west", "SAFE", "compact", 0),
        ("publish", ["s/0/a", "s/0/b", "s/1/a", "s/1/b"], "retained"),
        ("resume", "s/0/a", "$log"),
    )


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0, 3])
@pytest.mark.parametrize("how", ["restart", "kill"])
@pytest.mark.parametrize("then", [("device_connects", "door", True, 0, 1, 1), ("wait", 6, 6)], ids=["returns", "dead"])
def test_will_grace_outlasts_a_session_that_expires(how, delay_s, then):
    connect = "device_connects", "door", True, delay_s, 1, 1
    repeat({}, connect, ("wait", 1.1, 1.1), ("stop", how, "NOTHING", 2), ("wait", 1.1), then, ("balance",))
