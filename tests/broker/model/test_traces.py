"""Runs of the model that random steps reach only once in hundreds of seeds."""

import pytest

from tests.broker.model.fleet import COMMANDS, JOBS, SHARE
from tests.broker.model.trace import repeat


@pytest.mark.slow
def test_a_crash_brings_no_message_from_before_the_subscription():
    repeat(
        {},
        ("begin", "archive", 5),
        ("begin", "clerk", 5),
        ("publish", ["jobs/pay"], 0, 6),
        ("subscribe", "archive", "#", 0),
        ("settle",),
        ("connect", "clerk"),
        ("crash",),
        ("balance",),
    )


@pytest.mark.slow
def test_a_group_with_a_full_window_and_no_cache_comes_to_rest():
    repeat(
        {"cache_bytes": 0, "max_inflight": 2},
        ("begin", "clerk", 5),
        ("subscribe", "clerk", "$share/team/jobs/#", 1),
        ("publish", ["jobs/pay"], 1, 6),
        ("begin", "trainee", 5),
        ("subscribe", "trainee", "$share/team/jobs/#", 1),
        ("settle",),
        ("publish", ["jobs/new"], 1, 1, False),
        ("restart",),
        ("connect", "trainee"),
        ("replay", "fleet/0/cmd"),
    )


def test_two_readers_of_a_session_get_on_with_short_turns():
    repeat(
        {"ticks": True},
        ("begin", "viewer", 5),
        ("subscribe", "viewer", "own/+", 2, "replay-from"),
        ("subscribe", "viewer", "all", 1, None),
        ("publish", ["jobs/pay"], 0, 6),
        ("restart",),
        ("connect", "viewer"),
        ("settle",),
    )


def test_a_replaced_subscription_is_told_of_deleted_unacknowledged_messages():
    repeat(
        {},
        ("begin", "viewer", 4),
        ("subscribe", "viewer", "own/+", 1),
        ("publish", ["jobs/new", "own/0"], 1, 8),
        ("settle",),
        ("wait", 61),
        ("replay", "fleet/0/cmd"),
        ("connect", "viewer"),
        ("subscribe", "viewer", "own/+", 0, "with-offset"),
        ("balance",),
    )


def test_a_replaced_replay_is_told_of_deleted_unacknowledged_messages_after_a_restart():
    repeat(
        {},
        ("begin", "viewer", 4),
        ("publish", ["own/0"], 1, 35),
        ("subscribe", "viewer", "own/+", 1, "replay-from"),
        ("settle",),
        ("subscribe", "viewer", "own/+", 1),
        ("restart",),
        ("wait", 61),
        ("balance",),
    )


def test_operators_see_the_loss_of_many_separate_unacknowledged_messages():
    repeat(
        {"segment_bytes": 400, "flush_records": 1},
        ("begin", "monitor", 5),
        ("subscribe", "monitor", "fleet/+/cmd", 1),
        ("publish", COMMANDS, 1, 6),
        ("publish", COMMANDS, 1, 6),
        ("deny", ("subscribe", "fleet/1/cmd", None)),
        ("publish", COMMANDS, 1, 6),
        ("wait", 61),
        ("publish", COMMANDS, 2, 6),
        ("settle",),
        ("publish", COMMANDS, 1, 6),
        ("connect", "monitor", 3, 0, False),
        ("settle",),
        ("trim", "fleet/0/cmd"),
        ("balance",),
    )


def test_messages_and_notices_are_resent_in_order_after_a_crash_and_a_restart():
    repeat(
        {},
        ("begin", "pump", 4),
        ("subscribe", "pump", "fleet/1/#", 2),
        ("publish", ["fleet/1/cmd"]),
        ("restart",),
        ("publish_during_reads", ["fleet/1/cmd", "fleet/0/cmd", "fleet/2/cmd"] * 3),
        ("replay", "fleet/1/cmd"),
        ("publish", ["fleet/1/set"], 2, 1, True),
        ("connect", "pump"),
        ("drain", "pump"),
        ("crash",),
        ("deny", ("subscribe", "fleet/1/cmd", None)),
        ("connect", "pump"),
        ("replay", "fleet/2/cmd"),
        ("publish", ["fleet/1/set"], 1, 1, False),
        ("run", "commit"),
        ("wait", 0.002),
        ("publish", ["fleet/1/temp"], 2, 1, False),
        ("run", "commit"),
        ("restart",),
        ("balance",),
    )


def test_a_replay_of_two_logs_is_resent_in_order_after_a_crash_and_a_restart():
    repeat(
        {},
        ("publish", ["fleet/2/cmd"]),
        ("restart",),
        ("begin", "viewer", 5),
        ("subscribe", "viewer", "fleet/#", 2, "replay-from"),
        ("publish", COMMANDS, 2, 6),
        ("drain", "archive", "viewer"),
        ("crash",),
        ("publish_during_reads", ["fleet/0/cmd", "fleet/2/cmd", "fleet/1/cmd"] * 3),
        ("connect", "viewer"),
        ("replay", "fleet/0/cmd"),
        ("wait", 0.002),
        ("publish", ["fleet/1/temp"], 1, 1, True),
        ("run", "commit"),
        ("restart",),
        ("balance",),
    )


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["settle", "crash"])
@pytest.mark.parametrize("topic_filter", ["own/+", "own/2"])
def test_retained_messages_need_permission_to_subscribe_after_a_replay_replaced_their_subscription(stop, topic_filter):
    repeat(
        {"max_inflight": 1},
        ("begin", "viewer", 5),
        ("subscribe", "viewer", "fleet/#", 1),
        ("publish", ["fleet/1/set"], 1),
        ("publish", ["own/2"], 1, 1, True),
        ("settle",),
        ("subscribe", "viewer", topic_filter, 1),
        ("subscribe", "viewer", topic_filter, 1, "with-offset"),
        ("deny", ("subscribe", "own/2", None)),
        (stop,),
        ("balance",),
    )


def test_a_crash_does_not_send_owed_retained_messages_under_permission_to_replay():
    repeat(
        {},
        ("begin", "viewer", 4),
        ("subscribe", "viewer", "fleet/#", 1),
        ("publish", ["fleet/1/set"], 2, 1, False),
        ("publish", ["own/2"], 0, 1, True),
        ("subscribe", "viewer", "own/+", 1, None),
        ("deny", ("subscribe", "own/2", None)),
        ("subscribe", "viewer", "own/+", 1, "with-offset"),
        ("crash",),
        ("connect", "viewer", 1, 0, False),
        ("balance",),
    )


def test_returned_messages_do_not_make_a_group_repeat_one_that_is_stored_as_in_flight():
    repeat(
        {"max_inflight": 100},
        ("begin", "trainee", 4),
        ("subscribe", "trainee", "$share/team/jobs/#", 2),
        ("drain", "clerk", "trainee"),
        ("publish", ["jobs/new"], 1, 6),
        ("settle",),
        ("restart",),
        ("begin", "clerk", 5),
        ("subscribe", "clerk", "$share/team/jobs/#", 1),
        ("publish", ["jobs/new"], 1, 1, False),
        ("settle",),
        ("connect", "clerk", 1, 2, False),
        ("begin", "trainee", 5),
        ("restart",),
        ("balance",),
    )


def test_a_group_repeats_nothing_after_a_message_that_was_held_back():
    repeat(
        {},
        ("move", "reload", ("jobs/+", "settings")),
        ("deny", ("subscribe", "jobs/pay", "trainee")),
        ("begin", "clerk", 5),
        ("subscribe", "clerk", "$share/team/jobs/#", 1),
        ("drop", "clerk"),
        ("begin", "trainee", 5),
        ("subscribe", "trainee", "$share/team/jobs/#", 0),
        ("publish", ["jobs/pay", "jobs/new"]),
        ("settle",),
        ("restart",),
        ("balance",),
    )


def test_a_crash_with_a_message_in_flight_brings_none_from_before_a_later_subscription():
    repeat(
        {},
        ("begin", "door", 4),
        ("subscribe", "door", "fleet/0/cmd", 1),
        ("publish", ["jobs/pay", "own/0", "fleet/1/temp", "own/0", "fleet/0/cmd", "own/1"], 1, 1, True),
        ("move", "reload", ("fleet/+/set", "commands"), ("all", "readings"), ("jobs/+", "settings")),
        ("publish", ["fleet/0/set", "fleet/1/set", "jobs/new", "jobs/pay", "all"], 0),
        ("settle",),
        ("subscribe", "door", "fleet/0/set", 0),
        ("crash",),
        ("connect", "door"),
        ("settle",),
    )


def test_a_stop_repeats_no_message_that_waits_behind_the_qos_2_message_of_a_group():
    repeat(
        {},
        ("begin", "clerk", 4),
        ("subscribe", "clerk", "$share/team/jobs/#", 2),
        ("subscribe", "clerk", "all", 2),
        ("publish", ["jobs/new"], 2, 1, False),
        ("publish", ["all"], 0),
        ("run", "commit", "turn"),
        ("move", "restart"),
        ("balance",),
    )


def test_a_subscription_that_gets_its_permission_back_repeats_nothing_that_another_one_got():
    repeat(
        {},
        ("begin", "pump", 4),
        ("subscribe", "pump", "fleet/1/#", 0),
        ("subscribe", "pump", "fleet/1/cmd", 0),
        (
            "deny",
            ("replay", "fleet/1/cmd", None),
            ("subscribe", "own/2", None),
            ("subscribe", "fleet/0/cmd", "door"),
            ("subscribe", "fleet/1/cmd", None),
        ),
        ("publish", ["fleet/1/cmd", "fleet/0/set", "fleet/1/set", "fleet/1/temp", "own/0"], 2),
        ("settle",),
        (
            "deny",
            ("subscribe", "fleet/0/cmd", "door"),
            ("subscribe", "jobs/pay", "trainee"),
            ("replay", "fleet/1/cmd", None),
        ),
        ("publish", ["fleet/0/cmd", "own/2", "own/0", "fleet/1/cmd", "jobs/new", "jobs/new"], 1, 1, False),
        ("drain", "pump"),
    )


def test_a_retained_message_waits_for_the_missed_ones_of_topics_that_have_not_moved():
    repeat(
        {"MAX_ENTRIES": 4},
        ("begin", "lamp", 5),
        ("subscribe", "lamp", "own/2", 1),
        ("subscribe", "lamp", "all", 1),
        ("drain",),
        ("restart",),
        ("publish", ["fleet/1/cmd", "fleet/1/set", "fleet/1/temp", "all"], 2),
        ("move", "reload", ("fleet/1/#", "other"), ("all", "readings")),
        ("publish", ["fleet/1/cmd", "fleet/1/set", "fleet/1/temp", "all"], 2),
        ("settle",),
        ("publish", ["all"], 0),
        ("publish", ["all"], 0),
        ("publish", ["own/2"], 1, 1, True),
        ("connect", "lamp", 100, 0, True),
        ("settle",),
    )


@pytest.mark.slow
@pytest.mark.parametrize("qos", [0, 1, 2])
def test_a_clean_stop_repeats_nothing_that_a_group_has_completed(qos):
    repeat(
        {},
        ("begin", "clerk", 5),
        ("subscribe", "clerk", SHARE, qos),
        ("begin", "temp", 5),  # a clean session
        ("subscribe", "temp", SHARE, 1),
        ("publish", ["jobs/new"], 2, 6),
        ("settle",),
        ("drain", "clerk"),
        ("restart",),
        ("balance",),
    )


def test_a_moved_topic_does_not_wait_for_the_delay_of_another_topic():
    repeat(
        {},
        ("begin", "archive", 4),
        ("subscribe", "archive", "#", 1),
        ("publish", ["late/0"], 1),
        ("move", "reload", ("late/+", None)),
        ("publish", ["late/0", "all"], 1),
        ("settle",),
        ("move", "reload", ("late/+", None), ("own/0", "jobs")),
        ("publish", ["own/0"], 1),
        ("drain",),
    )


def test_a_move_keeps_the_order_of_publishing_of_what_was_stored_before():
    topics = ["fleet/0/cmd", "fleet/1/cmd", "fleet/2/cmd", "fleet/0/set", "fleet/1/set", "fleet/1/temp"]
    repeat(
        {},
        ("begin", "viewer", 5),
        ("subscribe", "viewer", "fleet/#", 2),
        ("publish", topics, 1, 2),
        ("publish", ["fleet/0/cmd", "fleet/1/cmd"], 1),
        ("run", "commit"),
        ("wait", 0.002),
        ("publish", topics, 2, 2),
        ("move", "reload", ("fleet/0/cmd", "settings")),
        ("balance",),
    )


def test_a_message_from_before_a_move_does_not_begin_to_wait_for_a_delay():
    topics = ["late/own/0", "jobs/new", "jobs/pay", "all"]
    repeat(
        {},
        ("begin", "archive", 5),
        ("subscribe", "archive", "#", 1),
        ("drop", "archive"),
        ("publish", topics, 1),
        ("move", "reload", ("late/own/+", None), ("jobs/+", "settings")),
        ("publish", [*topics, "fleet/0/set"], 1),
        ("move", "reload", ("late/own/+", None), ("fleet/+/set", "commands")),
        ("balance",),
    )


def test_a_topic_does_not_wait_for_a_delayed_log_that_never_stored_it():
    repeat(
        {},
        ("begin", "archive", 4),
        ("subscribe", "archive", "#", 2),
        ("publish", ["late/0"], 2),
        ("move", "reload", ("jobs/+", "settings"), ("jobs/pay", "late")),
        ("publish", ["jobs/new"], 1),
        ("drain",),
    )


def test_a_delayed_retained_value_does_not_replace_a_newer_one():
    repeat(
        {},
        ("publish", ["late/0"], 1, 1, True),
        ("settle",),
        ("move", "reload", ("late/+", None)),
        ("publish", ["late/0"], 1, 1, True),
        ("restart",),
        ("balance",),
        ("begin", "archive", 4),
        ("subscribe", "archive", "late/+", 1),
        ("drain",),
    )


def test_waiting_counts_the_messages_of_a_subscription_that_was_paused():
    repeat(
        {},
        ("begin", "archive", 5),
        ("subscribe", "archive", "fleet/#", 1),
        ("subscribe", "archive", "$aws/#", 1),
        ("deny", ("subscribe", "#", "archive")),
        ("publish", ["fleet/0/set"], 1),
        ("settle",),
        ("drop", "archive"),
        ("deny",),
        ("drain",),
    )


def test_a_stored_message_does_not_begin_to_wait_when_two_entries_go():
    repeat(
        {},
        ("begin", "archive", 4),
        ("subscribe", "archive", "#", 1),
        ("drop", "archive"),
        ("move", "reload", ("late/0", "commands")),
        ("publish", ["late/0", "late/0", "late/1"], 1),
        ("move", "reload", ("late/+", None)),
        ("balance",),
    )


def test_a_topic_does_not_wait_for_later_messages_of_a_log_that_it_has_left():
    repeat(
        {},
        ("begin", "trainee", 5),
        ("subscribe", "trainee", SHARE, 0),
        ("move", "reload", ("$aws/0/#", "commands"), ("late/+", None), ("jobs/pay", "late")),
        ("advance", 2),
        ("move", "crash"),
        ("publish", ["late/0", "late/1", "late/own/0", "jobs/new"], 1),
        ("move", "reload", ("jobs/+", "settings"), ("jobs/pay", "late"), ("fleet/1/#", "other")),
        ("publish", ["jobs/new", "jobs/pay", "jobs/pay", "fleet/1/cmd", "fleet/1/set", "fleet/1/temp", "all"], 1),
        ("connect", "trainee"),
        ("drain",),
    )


def test_a_stored_message_does_not_wait_for_a_delayed_log_to_which_its_topic_returns():
    repeat(
        {},
        ("begin", "archive", 4),
        ("subscribe", "archive", "#", 1),
        ("move", "crash", ("late/0", "commands")),
        ("publish", ["late/0"], 1),
        ("publish", ["late/0", "late/1"], 2),
        ("move", "reload", ("late/+", None)),
        ("move", "reload"),
        ("balance",),
    )


def test_a_retained_message_does_not_wait_for_newer_ones_in_a_delayed_former_log():
    repeat(
        {},
        ("publish", ["late/0", "reply/0", "jobs/for/0", "$aws/0/cmd", "all", "fleet/2/cmd"], 1, 1, True),
        ("move", "reload", ("fleet/2/cmd", "late")),
        ("begin", "archive", 5),
        ("subscribe", "archive", "fleet/#", 1, None),
        ("publish", ["fleet/0/cmd", "fleet/1/cmd", "fleet/2/cmd"], 1, 6),
        ("move", "reload", ("fleet/1/#", "other"), ("late/own/+", None)),
        ("drain", "viewer", "archive"),
    )


def test_a_subscription_gets_nothing_from_before_once_the_last_delay_has_passed():
    repeat(
        {},
        ("begin", "pump", 5),
        ("publish", ["late/0", "late/1", "late/own/0", "jobs/new"], 1, 1, True),
        ("settle",),
        ("delay", "crash", "late", 0),
        ("balance",),
        ("publish", ["late/0", "late/1", "late/own/0", "jobs/new"], 2, 1, False),
        ("send_subscribe", "pump", "+/1", 1, None),
        ("advance", 3),
        ("advance", 2),
    )


def test_a_message_does_not_wait_for_the_delay_of_deleted_ones():
    repeat(
        {"flush_records": 1, "segment_bytes": 400},
        ("begin", "monitor", 5),
        ("subscribe", "monitor", "late/own/+", 1),
        ("publish", ["late/own/0"], 2, 1, True),
        ("run", "commit"),
        ("publish", ["late/0", "late/1", "late/own/0", "jobs/new"], 1, 1, True),
        ("delay", "restart", "slow", 20),
        ("publish", ["late/0", "late/1", "late/own/0", "jobs/new"], 1, 1, True),
        ("run", "run_jobs", "commit", "run_jobs", "run_jobs", "run_jobs"),
        ("publish", ["late/0", "late/1", "late/own/0", "jobs/new"], 1, 1, True),
        ("delay", "restart", "slow", 0),
        ("publish", ["late/0", "late/1", "late/own/0", "jobs/new"], 1, 1, True),
        ("restart",),
        ("trim", "late/own/0"),
        ("settle",),
        ("move", "crash", ("jobs/pay", "late")),
        ("balance",),
    )


def test_a_message_comes_at_once_when_the_last_delay_has_passed():
    repeat(
        {},
        ("begin", "lamp", 4),
        ("subscribe", "lamp", "late/#", 1),
        ("publish", ["late/1"]),
        ("delay", "restart", "late", 0),
        ("balance",),
        ("publish", ["late/1"], 1, 1, True),
        ("run", "commit"),
        ("publish", ["late/1"], 2, 1, True),
        ("drain",),
    )


def test_a_replay_of_messages_in_flight_does_not_change_the_order_of_resending():
    repeat(
        {},
        ("begin", "viewer", 4),
        ("subscribe", "viewer", "fleet/#", 1),
        ("publish", ["own/0"], 1, 1, False),
        ("subscribe", "viewer", "own/+", 1, "replay-from"),
        ("publish", ["fleet/1/set"], 1, 1, False),
        ("run", "commit"),
        ("wait", 0.002),
        ("publish", ["own/0"], 1, 1, True),
        ("drain", "pump"),
        ("publish", ["fleet/0/cmd"]),
        ("subscribe", "viewer", "own/+", 1, "replay-from-time"),
        ("settle",),
        ("restart",),
        ("balance",),
    )


def test_a_retained_value_of_a_former_log_waits_for_no_newer_message_with_a_longer_delay():
    repeat(
        {},
        ("begin", "lamp", 4),
        ("subscribe", "lamp", "late/#", 2),
        ("delay", "reload", "late", 0),
        ("restart",),
        ("publish", ["late/0", "late/1", "late/own/0", "jobs/new"], 2, 1, True),
        ("delay", "reload", "late", 3),
        ("connect", "lamp", 100, 0, True),
        ("restart",),
        ("publish", ["late/0", "fleet/0/cmd", "own/2", "reply/0", "jobs/new", "fleet/0/cmd"], 0),
        ("advance", 3),
        ("move", "crash", ("jobs/+", "settings"), ("$aws/0/#", "commands"), ("late/0", "commands")),
        ("balance",),
    )


def test_a_subscription_that_begins_again_may_get_a_message_that_becomes_due_at_that_moment():
    repeat(
        {},
        ("begin", "archive", 4),
        ("subscribe", "archive", "#", 1),
        ("publish", ["late/0"]),
        ("settle",),
        ("wait", 2.999),
        ("settle",),
        ("wait", 0.001),
        ("unsubscribe", "archive", "#"),
        ("subscribe", "archive", "#", 1),
        ("balance",),
    )


def test_a_retained_value_waits_for_no_delayed_log_that_its_topic_used_only_later():
    repeat(
        {},
        ("begin", "monitor", 4),
        ("subscribe", "monitor", "fleet/#", 1),
        ("publish", ["fleet/2/cmd"], 1, 1, True),
        ("wait", 0.002),
        ("move", "restart", ("fleet/2/cmd", "late")),
        ("publish", ["fleet/2/cmd"]),
        ("move", "reload"),
        ("connect", "monitor", 100, 0, True),
        ("balance",),
    )


def test_a_crash_may_bring_back_a_denied_message_together_with_the_later_ones():
    repeat(
        {},
        ("begin", "pump", 5),
        ("subscribe", "pump", "fleet/1/#", 2),
        ("deny", ("subscribe", "fleet/1/cmd", None)),
        ("publish", ["fleet/1/cmd"], 0),
        ("settle",),
        ("deny",),
        ("publish", ["fleet/1/cmd"], 0),
        ("drain",),
        ("crash",),
        ("balance",),
    )


def test_a_subscribe_right_after_a_crash_waits_for_a_delayed_log_that_its_topics_have_passed():
    repeat(
        {},
        ("begin", "monitor", 4),
        ("subscribe", "monitor", "fleet/+/cmd", 2),
        ("publish", ["$aws/0/cmd", "own/2", "fleet/1/cmd", "fleet/0/cmd", "own/1", "fleet/0/set"], 0),
        ("move", "reload", ("fleet/2/cmd", "late")),
        ("move", "reload", ("late/0", "commands")),
        ("publish", ["fleet/2/cmd"], 1),
        ("move", "reload"),
        ("connect", "monitor"),
        ("send_subscribe", "monitor", "fleet/+/cmd", 0, None),
        ("crash",),
        ("connect", "monitor"),
        ("balance",),
    )


@pytest.mark.parametrize("stop", ["restart", "crash"])
def test_a_resent_message_of_a_replay_has_the_identifier_of_the_subscription_that_replaced_it(stop):
    repeat(
        {},
        ("begin", "viewer", 5),
        ("subscribe", "viewer", "fleet/#", 2, "replay-from"),
        ("publish", ["fleet/0/cmd", "fleet/1/cmd", "fleet/2/cmd"], 2, 6),
        ("subscribe", "viewer", "fleet/#", 1, "replay-from-time"),
        ("settle",),
        ("subscribe", "viewer", "fleet/#", 2, None),
        (stop,),
        ("balance",),
    )


def test_reads_of_two_logs_end_without_a_cache_while_retained_messages_wait():
    repeat(
        {"cache_bytes": 0},
        ("begin", "lamp", 5),
        ("publish", ["fleet/1/temp", "late/1", "fleet/1/cmd", "late/0"], 2, 1, True),
        ("publish", ["own/0", "jobs/new", "jobs/pay", "late/0", "late/1", "all"], 0, 1, True),
        ("run", "commit", "turn", "finish_jobs", "commit"),
        ("move", "crash", ("late/+", None)),
        ("connect", "lamp"),
        ("subscribe", "lamp", "late/#", 1),
        ("publish", ["late/0", "late/1", "late/own/0"], 1, 1, True),
        ("wait", 40),
        ("restart",),
        ("connect", "lamp"),
        ("drain", "lamp"),
    )


@pytest.mark.slow
@pytest.mark.parametrize("hash_seed", range(4))
def test_cursors_that_have_waited_for_retained_messages_keep_the_order_across_logs(hash_seed):
    repeat(
        {"hash_seed": hash_seed},
        ("begin", "viewer", 4),
        ("publish", ["fleet/1/temp"], 2),
        ("run", "commit"),
        ("wait", 0.002),
        ("publish", ["fleet/0/cmd"], 1, 1, True),
        ("subscribe", "viewer", "fleet/#", 1, "replay-from-time"),
        ("publish", ["own/1"], 1, 1, True),
        ("subscribe", "viewer", "own/+", 1, "with-offset"),
        ("subscribe", "viewer", "fleet/#", 1, "with-offset"),
        ("run", "commit"),
        ("balance",),
    )


def test_short_turns_get_on_while_retained_messages_wait_for_a_topic_that_has_left_a_delayed_log():
    repeat(
        {"slow_link_bytes": 1, "ticks": True},
        ("begin", "lamp", 4),
        ("subscribe", "lamp", "+/0/cmd", 1),
        ("publish", ["late/0", "late/1", "late/own/0", "jobs/new"], 1, 1, True),
        ("publish", ["fleet/0/cmd"]),
        ("move", "reload", ("late/0", "commands"), ("fleet/+/set", "commands")),
        ("subscribe", "lamp", "late/#", 1),
        ("publish", ["late/0", "late/1", "late/own/0"], 1),
        ("cut_power", "SUBSET"),
        ("balance",),
    )


def test_a_cursor_that_crosses_its_log_while_retained_messages_wait_wakes_a_moved_topic():
    repeat(
        {"cache_bytes": 0},
        ("begin", "door", 5),
        ("subscribe", "door", "late/0", 1),
        ("publish", ["late/1", "late/1"], 1, 1, True),
        ("move", "reload", ("late/0", "commands")),
        ("publish", ["late/0"], 1, 1, True),
        ("subscribe", "door", "late/0", 1),
        ("crash",),
        ("pass_time", 4, 1.1),
        ("balance",),
    )


def test_a_wide_filter_does_not_pass_the_copies_that_were_kept_for_a_paused_one():
    denial = "subscribe", "fleet/1/cmd", None
    repeat(
        {"plugins": True, "size_limit": 1000},
        ("begin", "pump", 4),
        ("subscribe", "pump", "fleet/1/#", 2),
        ("subscribe", "pump", "fleet/1/cmd", 2),
        ("deny", denial),
        ("publish", ["fleet/0/cmd", "fleet/1/cmd"], 1, 2),
        ("flood", "fleet/2/cmd"),
        ("pass_time", 31),
        ("deny",),
        ("run", "finish_jobs", "commit", "turn"),
        ("deny", denial),
        ("balance",),
    )


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["own/0", "fleet/0/set"])
def test_copies_outlast_the_expiry_of_an_empty_segment_after_a_crash(topic):
    repeat(
        {"size_limit": 1000},
        ("begin", "door", 5),
        ("subscribe", "door", topic, 1),
        ("drop", "door"),
        ("publish", [topic], 1, 4),
        ("flood", topic),
        ("pass_time", 31, 1.1, 2.1, 4.1),
        ("crash",),
        ("pass_time", 0, 1.1, 1.1),
        ("balance",),
    )


def test_flood_protection_outlasts_three_failed_reads():
    repeat(
        {"size_limit": 1000, "MAX_BACKLOG": 1},
        ("begin", "door", 5),
        ("subscribe", "door", "all", 1),
        ("drop", "door"),
        ("publish", ["all"], 1, 4),
        ("flood", "all"),
        ("wait", 31),
        ("begin_deletion",),
        ("fail_reads", 3),
        ("settle",),
        ("balance",),
    )


@pytest.mark.slow
def test_a_returned_job_is_kept_if_a_member_gets_it_while_flood_protection_looks_for_it():
    repeat(
        {"MAX_READS": 1, "MAX_BACKLOG": 1, "ticks": True, "cache_bytes": 0, "flush_records": 1, "size_limit": 500},
        ("begin", "monitor", 4),
        ("subscribe", "monitor", "fleet/+/cmd", 1),
        ("publish", ["late/0", "late/1", "late/own/0", "jobs/new"], 2, 1, True),
        ("publish", ["late/0", "late/1", "late/own/0", "jobs/new"], 2, 1, True),
        ("name", "reload", True),
        ("publish", ["jobs/new", "jobs/pay", "jobs/for/0"], 1, 2),
        ("begin", "temp", 5),
        ("begin", "trainee", 5),
        ("publish", ["jobs/new", "jobs/pay", "jobs/for/0"], 1, 2),
        ("publish_on_new_topics", 1),
        ("publish_on_new_topics", 1),
        ("subscribe", "temp", "$share/team/jobs/#", 1),
        ("pass_time", 0, 1.1, 2.1, 4.1),
        ("name", "restart", True),
        ("publish", ["jobs/new", "jobs/pay", "jobs/for/0"], 1, 2),
        ("flood", "late/own/0"),
        ("connect", "trainee"),
        ("subscribe", "trainee", "$share/team/jobs/#", 1),
        ("publish", ["jobs/new", "jobs/pay", "jobs/for/0"], 1, 2),
        ("pass_time", 31),
        ("drop", "trainee"),
        ("configure_group", "reload", True, None),
        ("balance",),
    )


@pytest.mark.slow
def test_a_deletion_at_the_start_waits_until_the_due_messages_of_a_delayed_log_are_known():
    repeat(
        {"flush_records": 1, "size_limit": 1000},
        ("begin", "archive", 5),
        ("subscribe", "archive", "fleet/#", 2),
        ("move", "crash", ("fleet/2/cmd", "late"), ("reply/+", None), ("own/0", "jobs")),
        ("publish", ["fleet/2/cmd", "reply/0", "own/0", "all"], 2, 1, False),
        ("pass_time", 40),
        ("configure_group", "reload", True, 3),
        ("publish", ["late/0", "late/1", "late/own/0", "jobs/new"], 0, 1, True),
        ("delay", "restart", "late", 20),
        ("publish", ["late/0", "late/1", "late/own/0", "jobs/new"], 0, 1, True),
        ("publish", ["late/0", "late/1", "late/own/0", "late/0"], 2),
        ("settle",),
        ("flood", "late/0"),
        ("sync_sessions",),
        ("crash",),
        ("wait", 31),
        ("connect", "archive"),
        ("drain", "archive"),
    )


def test_a_stuck_session_may_end_while_its_messages_are_read():
    repeat(
        {},
        ("begin", "monitor", 4),
        ("subscribe", "monitor", "fleet/+/cmd", 2),
        ("subscribe", "monitor", "jobs/#", 2),
        ("advance", 3),
        ("publish", ["fleet/2/cmd", "jobs/for/0", "$aws/0/cmd", "fleet/1/cmd", "own/0"], 2),
        (
            "deny",
            ("subscribe", "jobs/#", "clerk"),
            ("subscribe", "#", "archive", "late/+"),
            ("subscribe", "fleet/0/#", "door", "fleet/0/cmd"),
            ("subscribe", "own/2", None),
        ),
        ("connect", "monitor"),
        ("settle",),
        ("publish", ["fleet/1/cmd"], 2, 1, True),
        ("run", "commit"),
        ("upgrade", "restart"),
        ("connect", "monitor"),
        ("advance", 5),
        ("begin", "monitor", 4),
        ("settle",),
    )


def test_a_checkpoint_in_progress_records_no_removal_of_a_log_before_its_end_is_synced():
    repeat(
        {"ticks": True, "flush_records": 1},
        ("begin", "lamp", 4),
        ("subscribe", "lamp", "fleet/2/cmd", 1),
        ("subscribe", "lamp", "own/2", 1),
        ("drop", "lamp"),
        ("publish", ["own/2"], 2, 4),
        ("settle",),
        ("wait", 31),
        ("wait", 31),
        ("flood", "all"),
        ("wait", 31),
        ("advance", 15),
        ("cut_power", "ENTRIES_WITHOUT_DATA"),
        ("balance",),
    )


def test_a_wildcard_subscriber_gets_the_commands_that_have_lost_their_mailbox():
    repeat(
        {"mailboxes": True},
        ("begin", "archive", 4),
        ("subscribe", "archive", "#", 1),
        ("drop", "archive"),
        ("command", ["box/valve/led", "box/relay/set"]),
        ("mailbox_key", "reload", False),
        ("connect", "archive"),
        ("balance",),
    )


def test_a_device_that_was_denied_when_it_woke_may_be_asleep_when_it_is_allowed_again():
    repeat(
        {"mailboxes": True},
        ("wake", "relay", 0, 4, 1, 0),
        ("command", ["box/relay/fw"]),
        ("deny", ("subscribe", "box/relay/#", None)),
        ("wake", "relay", 1, 4, 1, 0),
        ("balance",),
    )


def test_a_command_passes_those_whose_topic_is_denied_while_they_wait_for_a_slow_link():
    repeat(
        {"slow_link_bytes": 60, "mailboxes": True},
        ("command", ["box/relay/fw", "box/relay/fw", "box/relay/fw", "box/relay/led"]),
        ("wake", "relay", 1, 5, 100, 0),
        ("settle",),
        ("device_reads", "relay", 100),
        ("deny", ("subscribe", "box/+/fw", None)),
        ("balance",),
    )


def test_an_empty_segment_that_was_replaced_before_a_crash_survives_a_power_cut():
    repeat(
        {"flush_records": 1, "built_in_retention": True},
        ("restart",),
        ("name", "reload", True),
        ("publish", ["jobs/new", "jobs/pay", "jobs/for/0"], 1, 2),
        ("settle",),
        ("wait", 31),
        ("advance", 40),
        ("crash",),
        ("fail_reads", 1000),
        ("settle",),
        ("publish", ["jobs/new", "jobs/pay", "jobs/for/0"], 1),
        ("settle",),
        ("name", "crash", False),
        ("cut_power", "NOTHING"),
    )


@pytest.mark.parametrize("topic", JOBS)
def test_a_group_gets_no_message_that_waited_for_the_disk_when_it_was_named(topic):
    repeat(
        {},
        ("publish", [topic], 1),
        ("name", "reload", True),
        ("connect", "temp"),
        ("subscribe", "temp", SHARE, 2),
        ("balance",),
    )


def test_a_new_delay_does_not_put_an_earlier_message_behind_live_ones():
    repeat(
        {},
        ("begin", "archive", 5),
        ("subscribe", "archive", "#", 0),
        ("publish", ["jobs/new"], 2, 1, True),
        ("settle",),
        ("delay", "crash", "jobs", 3),
        ("connect", "archive"),
        ("subscribe", "archive", "#", 2),
        ("publish", list(JOBS), 0, 2),
        ("balance",),
    )


def test_a_retained_message_with_qos_0_does_not_wait_for_the_packet_id_of_the_next_one():
    repeat(
        {"mailboxes": True},
        ("begin", "lamp", 4),
        *(("subscribe", "lamp", topic_filter, 2) for topic_filter in ("+/2/+", "all", "+/0/cmd")),
        ("publish", ["all"], 0, 1, True),
        ("publish", ["fleet/0/cmd"], 2, 1, True),
        ("balance",),
        ("send_connect", "lamp", 1, 2, True),
        ("subscribe", "lamp", "fleet/2/cmd", 2),
        ("crash",),
        ("balance",),
    )


def test_a_client_that_leaves_its_mailbox_during_the_sorting_gets_its_other_messages():
    commands = ["box/valve/set", "box/valve/set", "box/valve/set"]
    repeat(
        {"ticks": True, "mailboxes": True},
        ("command", [*commands, "box/relay/set", "box/relay/fw"]),
        ("command", [*commands, "box/relay/led", "box/valve/set"]),
        ("begin", "archive", 5),
        ("subscribe", "archive", "fleet/#", 1),
        ("subscribe", "archive", "#", 1),
        ("publish", ["fleet/0/cmd", "fleet/1/cmd", "fleet/0/set", "fleet/1/temp"], 1, 2),
        ("connect", "archive", 3),
        ("crash",),
        ("connect", "archive"),
        ("unsubscribe", "archive", "#"),
        ("balance",),
    )


def test_a_lost_connection_gets_no_message_while_its_last_packets_wait():
    repeat(
        {"plugins": True},
        ("begin", "pump", 4),
        ("subscribe", "pump", "fleet/1/#", 0),
        ("subscribe", "pump", "fleet/1/cmd", 0),
        ("send_connect", "pump", 3, 0, True),
        ("drop", "pump"),
        ("publish", ["fleet/1/cmd"], 2),
        ("settle",),
        ("balance",),
    )


@pytest.mark.slow
def test_a_second_power_cut_restores_no_index_beside_a_new_segment():
    jobs = ["jobs/new", "jobs/pay", "jobs/for/0"]
    repeat(
        {"segment_bytes": 400, "flush_records": 1, "built_in_retention": True},
        ("publish", jobs, 0, 2),
        ("begin", "clerk", 5),
        ("publish", jobs, 0, 2),
        ("advance", 2),
        ("publish", ["$aws/0/cmd", "$aws/1"], 0),
        ("run", "run_jobs", "finish_jobs", "finish_jobs", "finish_jobs", "finish_jobs"),
        ("publish", ["jobs/for/0"], 0, 35),
        ("settle",),
        ("publish", ["$aws/1", "jobs/for/0", "fleet/0/cmd", "fleet/1/cmd"], 0),
        ("restart",),
        ("publish", [*jobs, "jobs/new"], 2),
        ("publish", [*jobs, "jobs/new"], 0),
        ("settle",),
        ("flood", "jobs/new"),
        ("reboot",),
        ("wait", 31),
        ("advance", 5),
        ("cut_power", "TORN"),
    )
