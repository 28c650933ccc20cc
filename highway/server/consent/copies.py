"""What an edit does to the copies of flood protection: a written retention time deletes those that are older."""

from collections import Counter
from collections.abc import Iterable

from highway.broker.logs.message_copies import stored_copy_times
from highway.config.changes.plan import Change
from highway.descriptions import entry_of
from highway.foundations.log_lines import counted
from highway.storage import Engine, LogSettings


def lost_copies(storage: Engine, changed: Iterable[LogSettings]) -> list[Change]:
    """Return a change that needs consent for each entry whose new retention time deletes awaited messages."""
    limits_ms = {log.name: log.retention_ms for log in changed if not log.retention_is_built_in}
    lost: Counter[str] = Counter()
    for name, log in storage.logs.items():
        limit_ms, before = limits_ms.get(entry_of(name)), log.settings
        before_ms = None if before.retention_is_built_in else before.retention_ms
        if limit_ms is not None and (before_ms is None or limit_ms < before_ms):
            times_ms = stored_copy_times(storage.meta, name)
            lost[entry_of(name)] += sum(storage.time.age_ms(commit_ms) > limit_ms for commit_ms in times_ms)
    return [
        Change(
            f"topics.{entry}",
            f"retention deletes {counted(count, 'older message')} that sessions or groups wait for",
            needs_consent=True,
        )
        for entry, count in lost.items()
        if count
    ]
