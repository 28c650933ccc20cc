"""The same readings arrive in each way of `site.WAYS`, while clocks go wrong and the broker is operated.

What users see must agree with the published readings, apart from the differences in `expected_of`.
"""

import shutil
import time
from contextlib import ExitStack
from itertools import product

import pytest

from tests.dates.site import SENSORS, WAYS, Site
from tests.harness.depth import DEPTH

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("mosquitto"), reason="mosquitto is not installed")]


def by_ntp(site):
    site.set_clock(0, by_ntp=True)


# How the broker's clock goes wrong, and how it becomes right.
CLOCKS = {
    "right": (lambda _: None, lambda _: None),
    "saved": (lambda site: site.boot(-6, off_h=6), by_ntp),
    "saved, set by the centre": (lambda site: site.boot(-6, off_h=6), Site.connect_centre),
    "saved before the last reading": (lambda site: site.boot(-7, off_h=6), by_ntp),
    "unset": (lambda site: site.boot(-5 - time.time() // 3600, off_h=6), by_ntp),
    "ahead at the boot": (lambda site: site.boot(5), by_ntp),
    "seconds ahead at the boot": (lambda site: site.boot(50 / 3600), by_ntp),
    "set forward": (lambda site: site.set_clock(3), by_ntp),
    "set back": (lambda site: site.set_clock(-3), by_ntp),
}
# These happen while the clock is wrong.
OPERATIONS = {
    "none": lambda _: None,
    "outage": lambda site: site.send_during_outage(2),
    "restart": Site.restart,
    "move": Site.move_topics,
    "restore": Site.lose_two_readings_by_restore,
}
# After the others, the wrong clock has dated an earlier run, which may keep its dates.
WITHIN_THE_RUN = ("none", "move")
# With a higher HIGHWAY_TEST_DEPTH, each clock meets each operation.
SELECTION = [
    ("saved", "move"),
    ("saved", "restore"),
    ("saved, set by the centre", "none"),
    ("saved before the last reading", "outage"),
    ("unset", "restart"),
    ("ahead at the boot", "none"),
    ("seconds ahead at the boot", "none"),
    ("set back", "none"),
]

CORRECTED_ASPECTS = ("history", "export", "centre", "paused rows", "last value", "last heard")
# Rows that a sink has written, and alarm messages, keep the time that they had.
ASPECTS = (*CORRECTED_ASPECTS, "live rows", "alarms")


def expected_of(aspect, way, published):
    """Return what a way must show, given the published readings. These are all differences that the manual states."""
    first_broker, _ = WAYS[way]
    if (first_broker, aspect) == ("http", "last heard"):
        return []  # docs/alarms.md: messages over HTTP don't count as sensor activity
    if first_broker != "gateway":
        return published
    if aspect == "alarms":
        # docs/alarms.md, "Order": a time in this broker's future is replaced with the arrival.
        return [(number, min(0, error_h)) for number, error_h in published]
    # docs/bridges.md, "Find late readings": a reading has the time at which its gateway stored it.
    return [(number, 0) for number, _ in published]


@pytest.mark.sampled
@pytest.mark.parametrize(("clock", "operation"), list(product(CLOCKS, OPERATIONS)) if DEPTH > 1 else SELECTION)
def test_the_ways_agree(tmp_path, clock, operation):
    go_wrong, become_right = CLOCKS[clock]
    with ExitStack() as stack:
        site = Site(tmp_path, stack)
        site.send()
        go_wrong(site)
        site.send()
        OPERATIONS[operation](site)
        site.send()
        become_right(site)
        site.send()
        site.send()
        seen = site.observe()

    wrong = [
        f"{aspect} of {sensor}, {way}: {seen[aspect, sensor, way]}, but expected {expected}"
        for aspect, sensor, way in product(ASPECTS, SENSORS, WAYS)
        if seen[aspect, sensor, way] != (expected := expected_of(aspect, way, seen[aspect, sensor, "published"]))
    ]
    assert not wrong, "\n".join(wrong)
    assert [key for key in product(ASPECTS, SENSORS, ["published"]) if not seen[key]] == []
    if operation in WITHIN_THE_RUN:
        for aspect, sensor in product(CORRECTED_ASPECTS, SENSORS):
            assert {error_h for _, error_h in seen[aspect, sensor, "published"]} == {0}, (aspect, sensor)
