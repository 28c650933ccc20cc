"""The status says when the built-in size limit of `other` cuts its time short, and its advice ends the problem."""

import re
from collections import Counter

import pytest
import yaml

from highway.server.health.busy_topics import busiest
from highway.server.health.kinds import ProblemKind
from tests.harness.broker_process import wait_until
from tests.server.health.full_other import overfill_other, send_images, shrink_other
from tests.server.health.running_site import DAY_S, METERS, QUICK

FLEET = {f"fleet/{number}/gps": 10 for number in range(1000)}


@pytest.fixture
def site(site):
    shrink_other(site)
    return site


def problems(site):
    """Return the texts after a fresh look."""
    check = site.health._busy_topics
    for _ in range(2):  # the first look may find an earlier one still reading
        site.call(setattr, check, "_next_at", 0)
        site.call(check.look)
        wait_until(lambda: check._reading is None or check._reading.done())
    return [one.text for one in site.found(ProblemKind.OTHER_CUT_SHORT)]


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        (FLEET | {"camera/1": 11_000}, "camera/1"),
        (FLEET | {"fleet/7/gps": 11_000}, "fleet/7/gps"),
        (FLEET | {"camera/1": 500, "fleet/7/log": 500}, "fleet/+/gps"),
        ({f"{number}/up": 1 for number in range(9)}, "+/up"),
        ({"a\nb/c": 1}, "+/c"),
        ({"c/" + "d" * 999: 1}, "c/+"),
    ],
)
def test_the_busiest_topic_or_the_filter_of_a_fleet_is_named(sizes, expected):
    assert busiest(Counter({topic.encode(): size for topic, size in sizes.items()})) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topics", "named", "is_node"),
    [
        (['Kamera "\N{CAMERA}": ${X}\\/a'], 'topic is Kamera "', False),
        (["meter"], "topic is meter.", False),  # that log name is taken
        ([f"fleet/{number}/image" for number in range(50)], "topics are fleet/+/image.", False),
        (["camera/1"], "topic is camera/1.", True),
    ],
    ids=["odd name", "taken name", "fleet", "cluster"],
)
def test_the_problem_survives_a_restart_and_ends_with_the_advised_entry(site, topics, named, is_node):
    site.start_as_node() if is_node else site.start()
    overfill_other(site, *topics)
    site.restart()
    wait_until(lambda: "long before their 90d" in site.command("status"))
    [text] = problems(site)
    assert named in text
    entry = re.search(r"\{topic: .*", text)[0]
    site.write(storage=site.config["storage"], topics=[METERS, "ENTRY"])
    file = site.folder / "highway.yaml"
    file.write_text(file.read_text().replace('"ENTRY"', entry), "utf-8")
    site.command("reload")
    wait_until(lambda: not site.found(ProblemKind.OTHER_CUT_SHORT))
    send_images(site, *topics, count=1)
    wait_until(lambda: site.core.storage.logs[yaml.safe_load(entry)["log"]].last_ms)


@pytest.mark.slow
def test_a_log_that_lasts_for_half_of_its_time_is_no_problem(site):
    site.start()
    overfill_other(site, "camera/1")
    site.pass_time(44 * DAY_S)
    assert problems(site)
    site.pass_time(2 * DAY_S)
    assert not problems(site)


@pytest.mark.slow
def test_a_nearly_full_log_and_a_trim_are_no_problem(site):
    site.start()
    for _ in range(6):
        send_images(site, "camera/1", count=10)
    assert not problems(site)
    log = site.core.storage.logs["other"]
    site.command("retention", "trim", "other", "--before", "36", "--apply")
    assert log.log_start_offset
    assert log.stored_bytes > 0.75 * log.settings.retention_bytes
    assert not problems(site)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"topics": [{"topic": "#", "log": "other", "retention_bytes": "1MiB"}]},
        {"storage": QUICK | {"max_bytes": "1MiB"}},
    ],
)
def test_a_written_limit_is_no_problem(site, settings):
    site.start(**settings)
    overfill_other(site, "camera/1")
    assert not problems(site)


@pytest.mark.slow
def test_an_erasure_in_a_nearly_full_log_is_no_problem(site):
    site.start()
    site.publish(1, 2, 3, topic="person/1")
    send_images(site, "camera/1", count=60)
    site.stop()
    site.command("log", "erase", "person/#", "--apply")
    site.restart()
    assert not problems(site)
