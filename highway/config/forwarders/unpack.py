"""The schema of a sink's `unpack` section, including its topic template."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, PrivateAttr

from highway.broker.devices import MAX_TOPIC_BYTES, MAX_TOPICS
from highway.config.files.text_files import TextFileError, read_bytes
from highway.config.forwarders.sink_kinds import TargetSection
from highway.config.sections import FilePath
from highway.config.topics.descriptions import PayloadField
from highway.errors import HighwayError
from highway.foundations.extras import is_installed
from highway.readings.decoding import FIELD_PATTERN

KEY = "$key"
SOURCE_LEVEL = re.compile(r"\$topic\.([0-9]{1,3})")
SPARKPLUG_NAMESPACE = "spBv1.0"
SPARKPLUG_NAMES = GROUP, NODE, DEVICE = "group", "node", "device"
TIME_FIELD = "time"  # the timestamp field in readings decoded from Sparkplug or InfluxDB line protocol

_PLACEHOLDER = re.compile(r"\{([^{}]+)\}")
# The module that each format needs. Its extra is named like the format.
_LIBRARIES = {"sparkplug": "google.protobuf", "cbor": "cbor2", "msgpack": "msgpack", "protobuf": "google.protobuf"}
_MAX_DESCRIPTORS_BYTES = 16 * 1024 * 1024  # a device's schema has a few kilobytes; a wrong path may name a disk image


class DescriptorsError(HighwayError):
    """The message type of `format: protobuf` can't be loaded. `key` is the one to correct."""

    def __init__(self, key: Literal["descriptors", "message"], detail: str) -> None:
        super().__init__(detail)
        self.key = key


def placeholder_in(level: str) -> str | None:
    """Return the placeholder name in a level of a topic template (`id` for `{id}`), or None for a fixed level."""
    found = _PLACEHOLDER.fullmatch(level)
    return None if found is None else found[1]


def _check_template(template: str) -> str:
    levels = template.split("/")
    for level in levels:
        _check_level(level)
    if placeholder_in(levels[0]) or levels[0].startswith("$"):
        raise ValueError("the first level must be a fixed name that doesn't begin with '$', as in sensors/{id}")
    shortest = "/".join("x" if placeholder_in(level) else level for level in levels)
    if len(shortest.encode()) > MAX_TOPIC_BYTES:
        raise ValueError(f"the topics would have more than {MAX_TOPIC_BYTES} bytes, which is the limit")
    return template


def _check_level(level: str) -> None:
    name = placeholder_in(level)
    if name is None:
        if "{" in level or "}" in level:
            raise ValueError(f"{level!r} is invalid: a placeholder must be a whole level, as in sensors/{{id}}")
        if not level or "+" in level or "#" in level or not level.isprintable():
            remedy = "write a name without '+' and '#', or a placeholder such as {id} or {$topic.1}"
            raise ValueError(f"{level!r} is not a valid level: {remedy}")
    elif name.startswith("$") and name != KEY and not SOURCE_LEVEL.fullmatch(name):
        raise ValueError(f"{level} is unknown: write {{$key}}, or {{$topic.1}} for a level of the source's topic")
    elif name != name.strip() or not re.fullmatch(FIELD_PATTERN, name):
        raise ValueError(f"{level} names no field: write it as {{id}} or {{device.id}}")


class UnpackSection(TargetSection):
    """Decodes messages into JSON readings, and republishes the readings on one topic per sensor."""

    to: Annotated[str, AfterValidator(_check_template)]
    """Topic template, such as `radio/{model}/{id}`. Each placeholder must be a whole topic level. `{$topic.0}` is the
    first level of the source topic."""
    format: Literal["json", "sparkplug", "influx", "cbor", "msgpack", "protobuf"] = "json"
    """Payload format, which determines the placeholders available in `to`. With JSON, CBOR, MessagePack and Protobuf,
    any field can be a placeholder. Sparkplug B provides `{group}`, `{node}` and `{device}`. InfluxDB line protocol
    provides `{measurement}` and the tag names."""
    each: PayloadField | None = None
    """Path of the list or object to split into readings. The placeholder `{$key}` is an item's index or key.
    Without `each`, a message is one reading, and JSON is republished unchanged."""
    descriptors: FilePath | None = None
    """For Protobuf: the file from `protoc --include_imports --descriptor_set_out`. A reload rereads it."""
    message: Annotated[str, Field(min_length=1)] | None = None
    """For Protobuf: the payloads' message type, with its package, such as `farm.Reading`."""
    max_topics: int = Field(10_000, ge=1, le=MAX_TOPICS)
    """Maximum number of output topics. At the limit, the sink skips readings from new sensors."""

    # The file is read once, so the sink uses what was checked. Private attributes count in comparisons, so a reload
    # restarts the sink if the file has changed.
    _descriptor_set: bytes = PrivateAttr(b"")
    _why_unreadable: str = PrivateAttr("")

    def destination(self) -> Sequence[str | None]:
        return (self.to,)

    def model_post_init(self, _context: object, /) -> None:
        if self.descriptors is not None:
            try:
                self._descriptor_set = read_bytes(Path(self.descriptors), _MAX_DESCRIPTORS_BYTES)
            except TextFileError as error:
                self._why_unreadable = str(error)

    def descriptor_set(self) -> bytes:
        """Return the content that the file `descriptors` had when this section was loaded. Raises DescriptorsError."""
        if self._why_unreadable:
            raise DescriptorsError("descriptors", self._why_unreadable)
        return self._descriptor_set

    def missing_extra(self) -> str | None:
        """Return the name of the extra that the format needs, if it isn't installed."""
        library = _LIBRARIES.get(self.format)
        return None if library is None or is_installed(library) else self.format

    @property
    def has_own_fields(self) -> bool:
        """Whether the payloads have JSON's structure, so that the publisher and not the format defines a reading."""
        return self.format not in ("sparkplug", "influx")

    @property
    def placeholders(self) -> list[str]:
        """The names in the braces of `to`."""
        return list(filter(None, map(placeholder_in, self.to.split("/"))))

    @property
    def topic_filters(self) -> list[bytes]:
        """Filters that match every topic that this sink can publish on."""
        shapes = [self.to.split("/")]
        if self.format == "sparkplug" and DEVICE in self.placeholders:  # a node's own topic omits the {device} level
            shapes.append([level for level in shapes[0] if placeholder_in(level) != DEVICE])
        return ["/".join("+" if placeholder_in(level) else level for level in levels).encode() for levels in shapes]
