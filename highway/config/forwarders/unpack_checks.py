"""Check the `unpack` sinks against their formats, against each other, and against the topic entries."""

from collections.abc import Iterator, Sequence

from highway.config.files.yaml_loader import Document
from highway.config.forwarders.unpack import (
    DEVICE,
    KEY,
    SOURCE_LEVEL,
    SPARKPLUG_NAMES,
    SPARKPLUG_NAMESPACE,
    TIME_FIELD,
    DescriptorsError,
    UnpackSection,
)
from highway.config.problems import KeyPath
from highway.config.schema import ConfigFile, TopicSection
from highway.foundations.extras import install_command
from highway.mqtt.topics import intersection, matches
lazy from highway.config.forwarders.unpack_descriptors import message_class_of

_ANY = "\x01"  # replaces a wildcard in sample topics; no real filter has this level
_PROTOBUF_KEYS = {
    "descriptors": "the file from `protoc --include_imports --descriptor_set_out`",
    "message": "the name of the payloads' message type",
}


def check_unpacking(document: Document, model: ConfigFile) -> None:
    """Report errors and warnings about the `unpack` sinks to `document`."""
    for name, sink in model.sinks.items():
        if sink.unpack is None:
            continue
        path: KeyPath = ("sinks", name)
        _check_placeholders(document, (*path, "unpack"), sink.unpack, sink.topics)
        _check_targets(document, (*path, "unpack", "to"), sink.unpack, model)
        _check_message_type(document, (*path, "unpack"), sink.unpack)
        if extra := sink.unpack.missing_extra():
            # Only warn: the broker works without the sink, and the messages wait in the log.
            remedy = f"install it with: {install_command(extra)}"
            document.warn((*path, "unpack"), f"the extra `{extra}` is missing, so this sink can't work; {remedy}")
        if sink.unpack.format != "sparkplug":
            continue
        if not all(_may_take(kind, sink.topics) for kind in ("NBIRTH", "NDEATH")):
            remedy = "write a filter such as spBv1.0/GROUP/+/NODE/#"
            document.warn((*path, "topics"), f"the sink needs the NBIRTH and NDEATH of each node too: {remedy}")
        for number, topic_filter in enumerate(sink.topics):
            if problem := _problem_of_logs(topic_filter, model):
                document.add((*path, "topics", number), problem)


def _check_message_type(document: Document, path: KeyPath, unpack: UnpackSection) -> None:
    given = [key for key in _PROTOBUF_KEYS if getattr(unpack, key) is not None]
    if unpack.format != "protobuf":
        for key in given:
            document.add((*path, key), "this is only for `format: protobuf`: set that format, or remove this key")
    elif missing := [f"`{key}`, {meaning}" for key, meaning in _PROTOBUF_KEYS.items() if key not in given]:
        document.add((*path, "format"), f"Protobuf needs {', and '.join(missing)}")
    elif not unpack.missing_extra():
        try:
            message_class_of(unpack)
        except DescriptorsError as error:
            document.add((*path, error.key), str(error))


def _check_placeholders(document: Document, path: KeyPath, unpack: UnpackSection, sources: Sequence[str]) -> None:
    if unpack.each is not None and not unpack.has_own_fields:
        document.add((*path, "each"), f"this is only for JSON and formats like it, not for {unpack.format}: remove it")
    for name in unpack.placeholders:
        if level := SOURCE_LEVEL.fullmatch(name):
            if not any(source.endswith("#") or source.count("/") >= int(level[1]) for source in sources):
                document.add((*path, "to"), f"the sink's topics have no level {level[1]}: the first one is 0")
        elif unpack.format == "sparkplug" and name not in SPARKPLUG_NAMES:
            document.add((*path, "to"), f"{{{name}}} is unknown: Sparkplug has {{group}}, {{node}} and {{device}}")
        elif name == KEY and unpack.each is None:
            document.add((*path, "to"), "{$key} needs `each`, which names the list or object with the readings")
    if unpack.format == "sparkplug" and DEVICE not in unpack.placeholders:
        document.warn((*path, "to"), "without {device}, the sink leaves out the devices of each node")


def _check_targets(document: Document, path: KeyPath, unpack: UnpackSection, model: ConfigFile) -> None:
    def is_target(topic_filter: str) -> bool:
        return any(intersection(target, topic_filter.encode()) for target in unpack.topic_filters)

    for name, sink in model.sinks.items():
        if sink.unpack is not None and (shared := next(filter(is_target, sink.topics), None)):
            document.add(path, f"the sink {name} would unpack these topics again, with {shared}: choose other topics")
    entries = [entry for entry in model.topics if is_target(entry.topic)]
    if not entries and model.unmatched != "store":
        document.add(path, f"no log stores these topics: add a topic entry for {unpack.topic_filters[0].decode()}")
    if not unpack.has_own_fields and entries and all(entry.description().time_field is None for entry in entries):
        remedy = f"add `time_field: {TIME_FIELD}` to their topic entry, unless the devices' clocks are wrong"
        document.warn(path, f"the readings will count at the time of their message, and not at their own: {remedy}")


def _may_take(message_type: str, topic_filters: Sequence[str]) -> bool:
    """Return whether a filter may match a node's messages of a type such as NBIRTH.

    A filter without the `spBv1.0` level can't be checked, and counts as a match.
    """
    for topic_filter in topic_filters:
        prefix, namespace, _ = topic_filter.partition(f"{SPARKPLUG_NAMESPACE}/")
        if not namespace or intersection(topic_filter.encode(), f"{prefix}{namespace}+/{message_type}/+".encode()):
            return True
    return False


def _problem_of_logs(topic_filter: str, model: ConfigFile) -> str:
    """Return an error if a Sparkplug node's messages are compacted or split across logs, or "".

    The sink needs one complete log to find the birth message that precedes each data message.
    """
    needed = "Sparkplug needs all messages of a node in one log"
    for topic_names in _sample_nodes(topic_filter, model.topics):
        numbers = {_entry_number(topic_name, model.topics) for topic_name in topic_names}
        for entry in (model.topics[number] for number in numbers if number is not None):
            if len(numbers) > 1:
                return f"{needed}, but the topic entry {entry.topic} takes only some: let it end in `#` after the group"
            if entry.effective("per_topic", model.defaults):
                return f"{needed}: write `per_topic: false` in the topic entry {entry.topic}"
            if entry.effective("cleanup", model.defaults) == "compact":
                return f"{needed}: write `cleanup: delete` in the topic entry {entry.topic}"
    return ""


def _entry_number(topic_name: bytes, entries: Sequence[TopicSection]) -> int | None:
    return next((number for number, entry in enumerate(entries) if matches(entry.topic.encode(), topic_name)), None)


def _sample_nodes(topic_filter: str, entries: Sequence[TopicSection]) -> Iterator[list[bytes]]:
    """Yield sample BIRTH, DATA and DEATH topics of a node and device for each entry that overlaps the filter."""
    for entry in entries:
        shared = intersection(topic_filter.encode(), entry.topic.encode()) or b""
        levels = [_ANY if level in ("+", "#") else level for level in shared.decode().split("/")]
        if SPARKPLUG_NAMESPACE not in levels:
            continue
        end = levels.index(SPARKPLUG_NAMESPACE) + 1
        group, kind, node, device, *_ = [*levels[end:], *[_ANY] * 4]
        if group == "STATE" or kind.endswith("CMD"):  # the sink ignores host state and commands
            continue
        start = "/".join([*levels[:end], group])
        kinds = ("BIRTH", "DATA", "DEATH")
        of_node = [f"{start}/N{one}/{node}" for one in kinds]
        of_device = [f"{start}/D{one}/{node}/{device}" for one in kinds]
        yield [topic.encode() for topic in of_node + of_device]
