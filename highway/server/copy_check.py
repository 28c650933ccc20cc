"""What a reload does to the copies of flood protection: a written retention time deletes those that are older."""

from collections import Counter
from collections.abc import Iterable

from highway.broker import Broker
from highway.config.changes.plan import Change
from highway.descriptions import entry_of
from highway.foundations.log_lines import counted
from highway.storage import LogSettings


def lost_copies(broker: Broker, changed: Iterable[LogSettings]) -> list[Change]:
    """Return a change that needs consent for each entry whose new retention time deletes awaited messages."""
    limits_ms = {log.name: log.retention_ms for log in changed if not log.retention_is_built_in}
    copies, age_ms = broker.router.copies, broker.core.time.age_ms
    lost: Counter[str] = Counter()
    for feed in copies.feeds:
        entry, before = entry_of(feed.log.name), feed.log.settings
        limit_ms = limits_ms.get(entry)
        if limit_ms is not None and (before.retention_is_built_in or limit_ms != before.retention_ms):
            lost[entry] += sum(age_ms(copy.commit_ms) > limit_ms for copy in copies.in_log(feed).values())
    return [
        Change(
            f"topics.{entry}",
            f"retention deletes {counted(count, 'older message')} that sessions or groups wait for",
            needs_consent=True,
        )
        for entry, count in lost.items()
        if count
    ]
