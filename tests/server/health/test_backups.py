"""The warning about a backup timer that makes no backups."""

import os
import time

import pytest

from highway.cli.main import run
from highway.config import Source
from highway.foundations import installed
from highway.server.health.backups import overdue_backup
from tests.cli.data_directory import stopped

DAY_S = 86_400


@pytest.fixture
def data(tmp_path, monkeypatch):
    monkeypatch.setenv(installed.ROOT, str(tmp_path))
    (tmp_path / "var/lib").mkdir(parents=True)
    return stopped(installed.installed_broker().data_dir)


@pytest.fixture
def timer(tmp_path, data):
    """The link that has enabled the timer five days ago, when the data directory was new."""
    link = tmp_path / "etc/systemd/system/timers.target.wants" / installed.BACKUP_TIMER
    link.parent.mkdir(parents=True)
    link.symlink_to("../unit")
    for path in link, data / "FORMAT":
        os.utime(path, (0, time.time() - 5.5 * DAY_S), follow_symlinks=False)
    return link


def warning(data, days_later=0):
    return overdue_backup(Source(data_dir=data).load(), time.time() + days_later * DAY_S)


@pytest.mark.slow
@pytest.mark.parametrize("words", [("rotate", "all"), ("create", "all/20260101T000000Z")])
def test_a_backup_of_the_timer_ends_the_warning_for_two_days(words, data, timer, tmp_path):
    assert run(["backup", "create", "--data-dir", str(data), str(tmp_path / "by-hand")]) == 0
    assert "no backup for 5 days" in warning(data)
    assert run(["backup", words[0], "--data-dir", str(data), str(tmp_path / words[1])]) == 0
    assert warning(data, 1.9) == ""
    assert "no backup for 2 days" in warning(data, 2.1)


def test_the_two_days_begin_anew_when_the_timer_is_enabled_or_the_data_is_restored(data, timer):
    os.utime(data / "FORMAT")
    assert (warning(data, 1.9), bool(warning(data, 2.1))) == ("", True)
    os.utime(data / "FORMAT", (0, 0))
    os.utime(timer, follow_symlinks=False)
    assert (warning(data, 1.9), bool(warning(data, 2.1))) == ("", True)


def test_other_brokers_and_a_timer_that_is_off_cause_no_warning(data, timer, tmp_path):
    assert warning(tmp_path / "other") == ""
    mask = timer.parents[1] / timer.name
    mask.symlink_to(os.devnull)
    assert warning(data) == ""
    mask.unlink()
    timer.unlink()
    assert warning(data) == ""
