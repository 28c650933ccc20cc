"""Read the payloads of Sparkplug B, as chapter 6 of its specification (3.0) defines them. Needs the extra `sparkplug`.

The message types here have only the fields that the sink reads; protobuf skips the others. Strings are declared as
bytes, so that invalid UTF-8 doesn't make a whole message unreadable. Templates and property sets are declared as bytes
too, and are parsed only when needed. A metric of two bytes on the wire takes fifty times as much memory once parsed, so
the metrics of a large payload are counted before they are parsed.
"""

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

from .floats import shortest
from .readings import UnpackError
from .template import BadItemError

MAX_METRICS = 50_000  # per message, including template members; a birth of this size takes up to a second
MAX_NAME_CHARS = 1024
_MAX_TEMPLATE_DEPTH = 8
_LEAST_METRIC_BYTES = 2
_GOOD_QUALITY = 192
_COMPRESSED = b"SPBV1.0_COMPRESSED"  # the `uuid` with which some libraries mark compression; not in the specification
_TOO_MANY = f"the message has more than {MAX_METRICS:,} metrics"

TEMPLATE = 19  # the data type of a metric that has other metrics as its members

# By protobuf message: each field's name, number and type. `*` marks a repeated field, `|` a member of the oneof
# `value`.
_MESSAGES = {
    "Payload": [("timestamp", 1, "uint64"), ("metrics", 2, "*Metric"), ("seq", 3, "uint64"), ("uuid", 4, "bytes")],
    "Template": [("metrics", 2, "*Metric"), ("is_definition", 5, "bool")],
    "Outline": [("metrics", 2, "*bytes")],  # for counting the metrics of a payload or template without parsing them
    "Metric": [
        ("name", 1, "bytes"),
        ("alias", 2, "uint64"),
        ("timestamp", 3, "uint64"),
        ("datatype", 4, "uint32"),
        ("is_historical", 5, "bool"),
        ("is_transient", 6, "bool"),
        ("is_null", 7, "bool"),
        ("properties", 9, "bytes"),
        ("int_value", 10, "|uint32"),
        ("long_value", 11, "|uint64"),
        ("float_value", 12, "|float"),
        ("double_value", 13, "|double"),
        ("boolean_value", 14, "|bool"),
        ("string_value", 15, "|bytes"),
        ("bytes_value", 16, "|bytes"),
        ("dataset_value", 17, "|bytes"),
        ("template_value", 18, "|bytes"),
    ],
    "PropertySet": [("keys", 1, "*bytes"), ("values", 2, "*bytes")],
    "PropertyValue": [("int_value", 3, "|uint32"), ("long_value", 4, "|uint64")],
}


def _message_classes() -> dict[str, Any]:
    labels = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="sparkplug", package="sparkplug", syntax="proto2")
    for message_name, fields in _MESSAGES.items():
        message = file.message_type.add(name=message_name)
        for name, number, marked_type in fields:
            label = labels.LABEL_REPEATED if marked_type.startswith("*") else labels.LABEL_OPTIONAL
            field = message.field.add(name=name, number=number, label=label)
            type_name = marked_type.lstrip("*|")
            if type_name in _MESSAGES:
                field.type, field.type_name = labels.TYPE_MESSAGE, f".sparkplug.{type_name}"
            else:
                field.type = getattr(labels, f"TYPE_{type_name.upper()}")
            if marked_type.startswith("|"):
                field.oneof_index = 0
        if any(field.HasField("oneof_index") for field in message.field):
            message.oneof_decl.add(name="value")
    pool = descriptor_pool.DescriptorPool()  # a private pool, because a plugin may register the same names
    types = pool.AddSerializedFile(file.SerializeToString()).message_types_by_name
    return {name: message_factory.GetMessageClass(types[name]) for name in _MESSAGES}


_CLASSES = _message_classes()


def _parse(message_name: str, data: bytes) -> Any:
    try:
        return _CLASSES[message_name].FromString(data)
    except DecodeError:
        raise UnpackError("the payload isn't valid Sparkplug B") from None


def _parse_with_metrics(message_name: str, data: bytes) -> Any:
    if len(data) > MAX_METRICS * _LEAST_METRIC_BYTES and len(_parse("Outline", data).metrics) > MAX_METRICS:
        raise UnpackError(_TOO_MANY)
    return _parse(message_name, data)


def parse_payload(data: bytes) -> Any:
    """Return the `Payload` of a message. Raises UnpackError."""
    payload = _parse_with_metrics("Payload", data)
    if payload.uuid == _COMPRESSED:
        raise UnpackError("the payload is compressed: switch that off in the edge node")
    return payload


def metrics_in(payload: Any, names: dict[int, str], *, with_all: bool = False) -> Iterator[tuple[str | None, Any, int]]:
    """Yield each metric with its name, and its own or its template's timestamp, or 0. Raises UnpackError.

    `names` maps aliases to names; an unknown alias gives the name None. A template's members follow it, with names such
    as `motor/speed`, and inherit its historical flag. If `is_left_out` is true for a template, its members are yielded
    only if `with_all` is set.
    """
    for count, found in enumerate(_named(payload.metrics, names, "", 0, 0, with_all=with_all), 1):
        if count > MAX_METRICS:
            raise UnpackError(_TOO_MANY)
        yield found


def _named(
    metrics: Any, names: dict[int, str], prefix: str, outer_ms: int, depth: int, *, with_all: bool
) -> Iterator[tuple[str | None, Any, int]]:
    for metric in metrics:
        name: str | None
        if written := metric.name:
            name = prefix + written.decode(errors="replace")
            if len(name) > MAX_NAME_CHARS:
                raise UnpackError(f"the name of a metric has more than {MAX_NAME_CHARS:,} characters")
        else:
            name = names.get(metric.alias) if metric.HasField("alias") else None
        time_ms = metric.timestamp or outer_ms
        yield name, metric, time_ms
        if name is not None and metric.template_value and (with_all or not is_left_out(metric)):
            if depth == _MAX_TEMPLATE_DEPTH:
                raise UnpackError(f"templates are nested more than {_MAX_TEMPLATE_DEPTH} deep")
            template = _parse_with_metrics("Template", metric.template_value)
            if metric.is_historical:
                for member in template.metrics:
                    member.is_historical = True
            if not template.is_definition:
                yield from _named(template.metrics, names, f"{name}/", time_ms, depth + 1, with_all=with_all)


def is_left_out(metric: Any) -> bool:
    """Return whether a metric is null, isn't meant to be stored, or has a bad or stale value. Raises UnpackError."""
    if metric.is_null or metric.is_transient:
        return True
    if b"Quality" not in metric.properties:
        return False
    properties = _parse("PropertySet", metric.properties)
    for key, value in zip(properties.keys, properties.values, strict=False):
        if key == b"Quality":
            quality = _parse("PropertyValue", value)
            field = quality.WhichOneof("value")
            return field is not None and getattr(quality, field) != _GOOD_QUALITY
    return False


# Values.


def _unsigned(bits: int, value: int) -> int:
    return value & (1 << bits) - 1


def _signed(bits: int, value: int) -> int:
    """Return the low `bits` bits as a signed integer. Libraries sign-extend to 32 bits, to 64, or not at all."""
    value &= (1 << bits) - 1
    return value - (1 << bits) if value >> bits - 1 else value


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None


def _text(value: bytes) -> str:
    return value.decode(errors="replace")


_INTEGERS = ("int_value", "long_value")  # libraries differ in which of them has a UInt32
# By data type: the fields that may have the value, and its conversion.
_TYPES: dict[int, tuple[tuple[str, ...], Callable[[Any], object]]] = {
    **{number: (_INTEGERS, partial(_signed, 8 << number - 1)) for number in (1, 2, 3, 4)},
    **{number: (_INTEGERS, partial(_unsigned, 8 << number - 5)) for number in (5, 6, 7, 8)},
    9: (("float_value",), shortest),
    10: (("double_value",), _finite),
    11: (("boolean_value",), bool),
    12: (("string_value",), _text),
    13: (_INTEGERS, int),  # DateTime, in Unix milliseconds
    14: (("string_value",), _text),  # Text
    15: (("string_value",), _text),  # UUID
}


def is_bad(metric: Any, datatype: int) -> bool:
    """Return whether a metric is null, NaN or of bad quality rather than absent. Call it if `value_of` gave None."""
    if metric.is_transient or datatype == TEMPLATE:
        return False
    return metric.WhichOneof("value") is not None or is_left_out(metric)


def value_of(metric: Any, datatype: int) -> object:
    """Return a metric's value, converted to the `datatype` from its birth. Raises BadItemError.

    Return None for a template, and for a value that is absent, null, transient, not finite or of bad quality.
    """
    field = metric.WhichOneof("value")
    if field is None or datatype == TEMPLATE or is_left_out(metric):
        return None
    if datatype not in _TYPES:
        raise BadItemError("a metric is an array, a data set, bytes or a file, which the sink doesn't unpack")
    fields, convert = _TYPES[datatype]
    if field not in fields:
        raise BadItemError("the value of a metric doesn't have the type that its birth names")
    return convert(getattr(metric, field))
