"""What CBOR, MessagePack and Protobuf have in common: a payload becomes JSON, within limits, and is unpacked as such."""

from abc import abstractmethod
from typing import Any

from .json_format import JsonFormat
from .readings import MAX_READINGS, PackedMessage, Unpacked, UnpackError

# One byte can become a Python object, and decoding blocks the event loop. AWS IoT Core has the same limit, so devices
# that are built for it fit.
MAX_PAYLOAD_BYTES = 128 * 1024
MAX_DEPTH = 32  # the outermost map or list is level 1
MAX_VALUES = 100_000  # the items of all maps and lists
MAX_CONTAINERS = 2 * MAX_READINGS  # a map, a list or a CBOR tag takes one byte, and as much time as ten numbers

TOO_DEEP = f"the payload is nested more than {MAX_DEPTH} levels deep"
TOO_MANY_VALUES = f"the payload has more than {MAX_VALUES:,} values"
TOO_MANY_CONTAINERS = f"the payload has more than {MAX_CONTAINERS:,} maps, lists and tags"
CHECK_FORMAT = "check the sink's `format`"


class BinaryFormat(JsonFormat):
    """Decodes a binary payload into what `json.loads` would return. `each` and placeholders then work as for JSON."""

    def _decode(self, message: PackedMessage, unpacked: Unpacked) -> None:
        if len(message.payload) > MAX_PAYLOAD_BYTES:
            raise UnpackError(f"the payload has more than {MAX_PAYLOAD_BYTES:,} bytes, the limit for binary formats")
        self._add_readings(message, self._parse(message.payload), None, unpacked)

    @abstractmethod
    def _parse(self, payload: bytes) -> Any:
        """Return a payload's content, made of JSON's types. Raises UnpackError."""
