"""Protobuf types for tests, defined without protoc."""

import tempfile
from pathlib import Path

from google.protobuf import descriptor_pb2, timestamp_pb2

from highway.config.forwarders.unpack import UnpackSection

_Field = descriptor_pb2.FieldDescriptorProto
_NAMED_TYPES = {"Timestamp": ".google.protobuf.Timestamp"}


def descriptor_set(messages, syntax="proto3"):
    """Return what protoc writes for the package `farm`, with `enum Mode {IDLE = 0; RUNNING = 1;}`.

    `messages` has each type's fields, such as `repeated float samples` or `map int32 Probe probes`. Their numbers start
    at 1.
    """
    files = descriptor_pb2.FileDescriptorSet()
    timestamp_pb2.DESCRIPTOR.CopyToProto(files.file.add())
    file = files.file.add(name="farm.proto", package="farm", syntax=syntax, dependency=[files.file[0].name])
    file.enum_type.add(name="Mode", value=[{"name": "IDLE", "number": 0}, {"name": "RUNNING", "number": 1}])
    for name, fields in messages.items():
        message = file.message_type.add(name=name)
        for text in fields:
            _add_field(message, text.split(), syntax)
    return files.SerializeToString()


def _add_field(message, words, syntax):
    *modifiers, type_name, name = words
    field = message.field.add(name=name, number=len(message.field) + 1, label=_Field.LABEL_OPTIONAL)
    match modifiers:
        case ["repeated"]:
            field.label = _Field.LABEL_REPEATED
        case ["required"]:
            field.label = _Field.LABEL_REQUIRED
        case ["optional"] if syntax == "proto3":
            field.proto3_optional, field.oneof_index = True, len(message.oneof_decl)
            message.oneof_decl.add(name=f"_{name}")
        case ["map", key_type]:
            entry = message.nested_type.add(name=f"{name.title()}Entry", options={"map_entry": True})
            _add_field(entry, [key_type, "key"], syntax)
            _add_field(entry, [type_name, "value"], syntax)
            field.label, type_name = _Field.LABEL_REPEATED, f"{message.name}.{entry.name}"
    if type_name.islower():
        field.type = getattr(_Field, f"TYPE_{type_name.upper()}")
    else:
        field.type = _Field.TYPE_ENUM if type_name == "Mode" else _Field.TYPE_MESSAGE
        field.type_name = _NAMED_TYPES.get(type_name, f".farm.{type_name}")


def protobuf_section(messages, syntax="proto3", **keys):
    """Return an `unpack` section for the first type in `messages`."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "farm.desc")
        file.write_bytes(descriptor_set(messages, syntax))
        message = f"farm.{next(iter(messages))}"
        return UnpackSection(format="protobuf", descriptors=str(file), message=message, **{"to": "out/a", **keys})
