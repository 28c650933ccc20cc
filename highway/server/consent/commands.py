"""What an edit does to waiting commands: without their `mailbox`, they stay stored, but expire unsent."""

from collections import Counter
from collections.abc import Collection, Iterator

from highway.broker.mailboxes.command import Command
from highway.broker.settings import BrokerSettings, MailboxPattern, TopicEntry
from highway.broker.topic_tables import TopicMap
from highway.config.changes.plan import Change
from highway.foundations.log_lines import counted
from highway.mqtt.topics import intersection, matches

from .advice import Loss


class _Mailboxes:
    """Finds a topic's mailbox from the topic entries alone, so a full `per_topic` entry still counts as taking it."""

    def __init__(self, settings: BrokerSettings) -> None:
        self._entries = settings.all_entries
        self._numbers: TopicMap[int] = TopicMap()
        for number, entry in reversed(list(enumerate(self._entries))):
            self._numbers.set(entry.topic_filter, number)

    def entry_of(self, topic_name: bytes) -> TopicEntry | None:
        """Return the entry that takes a topic, if its `mailbox` matches the topic."""
        number = min(self._numbers.match(topic_name), default=None)
        if number is None:
            return None
        entry = self._entries[number]
        return entry if entry.mailbox is not None and matches(entry.mailbox.topic_filter, topic_name) else None


def lost_mailboxes(old: BrokerSettings, new: BrokerSettings, commands: Collection[Command]) -> Iterator[Change]:
    """Yield a change for each entry whose waiting commands would have no mailbox. This reads every command."""
    if not commands or old.entries == new.entries:
        return
    before = _Mailboxes(old)
    after = _Mailboxes(new)
    lost: Counter[str] = Counter()
    for topic_name, count in Counter(command.message.topic_name for command in commands).items():
        entry = before.entry_of(topic_name)
        if entry is not None and after.entry_of(topic_name) is None:
            lost[entry.log] += count
    for log, count in lost.items():
        text = (
            f"{counted(count, 'waiting command')} left without a mailbox, to expire unsent; see: highway mailbox list"
        )
        yield Change(f"topics.{log}", text, needs_consent=True)


def endangered_mailboxes(old: BrokerSettings, new: BrokerSettings) -> list[str]:
    """Return the logs whose mailbox may lose topics. A cluster's hold asks at each status, so this reads no command."""
    with_mailbox = ((entry.log, entry.mailbox) for entry in old.entries if entry.mailbox is not None)
    return [log for log, mailbox in with_mailbox if _takers_of(mailbox, old) != _takers_of(mailbox, new)]


def held_mailbox(log: str) -> Loss:
    """Return what a cluster's held entries may do to the commands of an endangered mailbox."""
    text = f"the edit of topics.{log} is on hold: it may leave waiting commands without a mailbox, to expire unsent"
    return Loss(f"topics.{log}", f"{text}; see: highway mailbox list", is_of_cluster=True)


def _takers_of(mailbox: MailboxPattern, settings: BrokerSettings) -> list[bytes] | None:
    """Return the filters of the entries that take a mailbox's topics, up to its own; None if no entry has it."""
    filters = []
    for entry in settings.entries:
        if intersection(entry.topic_filter, mailbox.topic_filter):
            filters.append(entry.topic_filter)
        if entry.mailbox is not None and entry.mailbox.topic_filter == mailbox.topic_filter:
            return filters
    return None
