"""Finds the settings whose effect changes with the upgrade to this release: the changelog's steps that the files show.

Such settings are right for a new site, so they get no warning. `config check` reports them only while the data
directory's last run is that of an earlier release.
"""

from collections.abc import Iterator
from contextlib import suppress

from highway.broker.special_topics import is_reserved
from highway.config.files.secret_files import SecretError
from highway.config.files.units import format_duration, format_size
from highway.config.files.yaml_loader import Document
from highway.config.forwarders.bridges import rules_of
from highway.config.forwarders.sinks import NotifySection
from highway.config.last_run import LastRun
from highway.config.problems import KeyPath, Problem
from highway.config.schema import ConfigFile, TopicSection
from highway.config.sources import Source, load_document
from highway.config.topics.topic_entries import OTHER_LOG, Coverage
from highway.mqtt.topics import intersection

_Steps = Iterator[tuple[KeyPath, str]]

_OTHER_WITHOUT_SIZE = (
    "now applies to the log `other` too, which then has no size limit; delete `retention` and `retention_bytes` here, "
    'or add {topic: "#", log: other, retention_bytes: 256MiB} after all topic entries, including those of conf.d'
)
_WAITING = (
    "has no `retention`, so messages that sessions or groups wait for now outlast its seven days; "
    "if they must be deleted in time, write `retention`"
)
_MAILBOX = (
    "commands now go out with QoS 1, and receipts say `acknowledged`; "
    "if the firmware restarts or sleeps before its PUBACK, write `mailbox_qos: 0`, or it repeats them"
)
_BROKEN_PROBE = (
    "NaN, or a number outside `valid`, now fires `missing` even if no value was ever valid; "
    "if unused ports send such values, give their topics `missing_after: never`"
)
_FORECASTS = "lists that are dated ahead can now fire this rule; for forecasts, give the entry `alarm_time: arrival`"
_GROUP = (
    "every job is now sent with QoS 1, and can run twice; "
    "let each worker's keep alive exceed its longest job, and raise the Receive Maximum of distant workers"
)
_HOPS = (
    "now also forwards what other bridges or gateways have brought; "
    "if it shouldn't, and in a ring, a mesh or a failover pair, write `max_hops: 1`"
)
_CLUSTER = "reload your edits before the upgrade, and not again until the last node is upgraded"
_CHANNEL_BINDING = (
    "with channel_binding=require, the sink now verifies the server's certificate; "
    "for a self-signed one, a private CA or a machine without CAs, add sslrootcert=FILE"
)
_EXPIRING = "the output now expires, counted from the source's arrival; raise `expires_after` if late readers need it"
_SPLUNK = "Splunk On-Call now gets an incident for every notification; for timeline entries, add action=info to its URL"
_SLACK = "Slack now gets no attachment, unless its URL has blocks=yes; programs that read the channel must read `text`"


def upgrade_steps(source: Source, last: LastRun) -> list[str]:
    """Return a line for each step, with the first place that calls for it. Raises ConfigError."""
    settings, document = load_document(source)
    file = settings.file
    written_count = len(document.tree.get("topics") or ())
    written, built_in = file.topics[:written_count], file.topics[written_count:]
    found = [step for entry in built_in for step in _of_other_log(entry, last, written_count)]
    found += [*_of_entries(written, document), *_of_readers(file, written), *_of_sinks(file)]
    places: dict[str, list[KeyPath]] = {}
    for path, text in found:
        places.setdefault(text, []).append(path)
    lines = []
    for text, (first, *others) in places.items():
        more = f" (also at {len(others)} more)" if others else ""
        lines.append(str(Problem(document.mark_of(first), first, text + more)))
    return lines


def _of_other_log(now: TopicSection, last: LastRun, written_count: int) -> _Steps:
    before = last.logs.get(OTHER_LOG)
    if before is None:
        return
    if before.retention_bytes is not None and now.retention_bytes is None:
        yield ("defaults", "retention"), _OTHER_WITHOUT_SIZE
    elif now.has_built_in_retention and now.retention and before.retention_ms not in (None, now.retention):
        what = f"messages on topics without an entry now stay for {format_duration(now.retention)}"
        size = "unlimited" if now.retention_bytes is None else format_size(now.retention_bytes)
        entry = f'{{topic: "#", log: other, retention: 1d, retention_bytes: {size}}}'
        # The filter "#" would hide the entries after it, such as those of conf.d.
        place: KeyPath = ("topics", written_count - 1) if written_count else ("topics",)
        yield place, f"{what}; if they must be deleted as before, add {entry} here, as the last topic entry"


def _of_entries(written: list[TopicSection], document: Document) -> _Steps:
    for number, entry in enumerate(written):
        path: KeyPath = ("topics", number)
        if entry.has_built_in_retention:
            yield path, _WAITING
        if entry.mailbox is not None and document.node_at((*path, "mailbox_qos")) is None:
            yield (*path, "mailbox"), _MAILBOX
        has_dated_lists = entry.readings is not None and entry.alarm_time != "arrival"
        for name, alarm in entry.alarms().items():
            if alarm.missing_after is None:
                yield (*path, "fields", name, "alarm"), _BROKEN_PROBE
            if alarm.for_ms and has_dated_lists:
                yield (*path, "fields", name, "alarm", "for"), _FORECASTS


def _of_readers(file: ConfigFile, written: list[TopicSection]) -> _Steps:
    for name in file.groups or ():
        yield ("groups", name), _GROUP
    stored = Coverage()
    for entry in written:
        stored.add(entry.topic)
    for name, bridge in file.bridges.items():
        if bridge.max_hops is None:
            yield ("bridges", name), _HOPS
        for number, topic in enumerate(bridge.topics):
            for fetched in (rule.rename(rule.topic_filter) for rule in rules_of(topic) if rule.inbound):
                if not is_reserved(fetched) and stored.find(fetched.decode()) is None:
                    yield ("bridges", name, "topics", number), _commands_step(fetched.decode())
    if file.storage.engine == "jetstream":
        yield ("storage", "engine"), _CLUSTER


def _commands_step(topic_filter: str) -> str:
    entry = f'{{topic: "{topic_filter}", durability: SAFE, retention: 30d, min_qos: 1}}'
    return f"fetches topics without an entry; if they are commands, add {entry} to `topics`"


def _of_sinks(file: ConfigFile) -> _Steps:
    expiring = [entry.topic.encode() for entry in file.topics if entry.expires_after]
    for name, sink in file.sinks.items():
        path: KeyPath = ("sinks", name)
        url = "" if sink.postgresql is None else sink.postgresql.url
        if "channel_binding=require" in url and "sslmode=require" in url and "sslrootcert=" not in url:
            yield (*path, "postgresql", "url"), _CHANNEL_BINDING
        if sink.unpack is not None:
            output = "/".join("+" if level.startswith("{") else level for level in sink.unpack.to.split("/"))
            if any(intersection(one.encode(), entry) for one in (*sink.topics, output) for entry in expiring):
                yield (*path, "unpack"), _EXPIRING
        if sink.notify is not None:
            yield from _of_notifications((*path, "notify", "urls"), sink.notify)


def _of_notifications(path: KeyPath, notify: NotifySection) -> _Steps:
    with suppress(SecretError):  # the configuration's own checks report an unreadable file
        for url in map(str.lower, notify.read_urls()):
            if url.startswith(("splunk:", "victorops:", "https://alert.victorops.com/")) and "action=" not in url:
                yield path, _SPLUNK
            if url.startswith(("slack:", "https://hooks.slack.com/")) and "blocks=" not in url:
                yield path, _SLACK
