"""Find the message type of `format: protobuf` in its descriptors file. Needs the extra `protobuf`."""

import re
from collections.abc import Iterator, Sequence
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

from highway.config.forwarders.unpack import DescriptorsError, UnpackSection
from highway.foundations.typos import nearest

_PROTOC = "protoc --include_imports --descriptor_set_out=NAME.desc NAME.proto"
_PROTO_SOURCE = re.compile(rb"\bmessage\s+\w+\s*\{")
_NAMES_SHOWN = 10


def message_class_of(section: UnpackSection) -> Any:
    """Return the class of the type that `message` names. Raises DescriptorsError."""
    files = _files_in(section)
    pool = descriptor_pool.DescriptorPool()  # a private pool, because other sinks and plugins may have the same names
    added: set[str] = set()
    for file in files:  # protoc writes each file after its imports
        if missing := [name for name in file.dependency if name not in added]:
            fault = f"{section.descriptors} lacks {missing[0]!r}, which {file.name!r} imports"
            raise DescriptorsError("descriptors", f"{fault}; create it with: {_PROTOC}")
        try:
            pool.AddSerializedFile(file.SerializeToString())
        except (TypeError, ValueError, KeyError) as error:
            fault = f"{section.descriptors} has a definition that the protobuf library refuses"
            raise DescriptorsError("descriptors", f"{fault}: {str(error)!r}") from None
        added.add(file.name)

    # The imported files come first, so the types of the operator's own file are at the end.
    names = [name for file in reversed(files) for name in _names_of(file.message_type, file.package)]
    if section.message not in names:
        raise DescriptorsError("message", _explain_name(section, names))
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(section.message))


def _files_in(section: UnpackSection) -> Sequence[Any]:
    content = section.descriptor_set()
    try:
        files: Sequence[Any] = descriptor_pb2.FileDescriptorSet.FromString(content).file
    except DecodeError, UnicodeDecodeError:
        files = ()
    if not files or not all(file.name for file in files):
        what = "the text of a .proto file, not" if _PROTO_SOURCE.search(content) else "not"
        fault = f"{section.descriptors} is {what} a descriptor set"
        raise DescriptorsError("descriptors", f"{fault}; create one with: {_PROTOC}")
    return files


def _names_of(message_types: Sequence[Any], scope: str) -> Iterator[str]:
    for message_type in message_types:
        if not message_type.options.map_entry:
            name = f"{scope}.{message_type.name}" if scope else message_type.name
            yield name
            yield from _names_of(message_type.nested_type, name)


def _explain_name(section: UnpackSection, names: Sequence[str]) -> str:
    typed = section.message or ""
    fault = f"{section.descriptors} has no message type {typed!r}"
    by_last_part = {name.rpartition(".")[2]: name for name in reversed(names)}
    if last_part := nearest(typed.rpartition(".")[2], by_last_part):
        return f"{fault}; did you mean {by_last_part[last_part]!r}?"
    more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
    return f"{fault}; it has {', '.join(names[:_NAMES_SHOWN]) or 'none'}{more}"
