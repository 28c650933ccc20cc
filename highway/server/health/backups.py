"""Warn if the systemd backup timer has stopped making backups, or if its backups may be filling the disk."""

import os
from contextlib import suppress
from pathlib import Path

from highway.config import Settings
from highway.foundations.installed import BACKUP_TIMER, LAST_BACKUP, enabled_since, installed_broker
from highway.foundations.log_lines import printable

_DAY_S = 86_400
_OVERDUE_DAYS = 2  # tolerates one missed nightly backup, for example because the machine was off


def overdue_backup(settings: Settings, now_s: float) -> str:
    """Return a warning if the timer is enabled and has made no backup of this broker for two days, or ""."""
    enabled_s = enabled_since(BACKUP_TIMER)
    data_dir = settings.data_dir
    if enabled_s is None or os.path.realpath(data_dir) != os.path.realpath(installed_broker().data_dir):
        return ""
    # A new, restored or upgraded directory may have no record of a backup, so also count from when FORMAT was written.
    since_s = max(enabled_s, _changed_at(data_dir / "FORMAT"), _changed_at(data_dir / LAST_BACKUP))
    days = int((now_s - since_s) // _DAY_S)
    if days < _OVERDUE_DAYS:
        return ""
    advice = "see: journalctl --unit highway-backup"
    if settings.storage.engine != "embedded":
        advice = f"it can't back up a cluster, so run: systemctl disable --now {BACKUP_TIMER}"
    return f"The timer has made no backup for {days} days; {advice}"


def backup_space_advice(settings: Settings) -> str:
    """Return advice for a disk that is low on free space, or "" if the timer has made no backup of this broker."""
    try:
        last_backup = os.fsdecode((settings.data_dir / LAST_BACKUP).read_bytes()).removesuffix("\n")
    except OSError:
        return ""
    folder = printable(str(Path(last_backup).parent))
    # The systemd unit hides the backup folder from the broker, which therefore can't tell which disk it is on.
    return f"The timer keeps its backups in {folder}. If that is on the same disk, delete the oldest to make room"


def _changed_at(file: Path) -> float:
    with suppress(OSError):
        return file.stat().st_mtime
    return 0.0
