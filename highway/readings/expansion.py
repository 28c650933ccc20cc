"""The limit on what a message may expand to when it is decoded.

Some payloads state a text once, and mean it many times: a SenML base name belongs to each record, and the topic and
the fields beside a list belong to each item. The copies grow with the square of the message's size, so a message of
1 MiB could need gigabytes. A decoder must call `check_copies` before it makes such copies.

Any thread may use this module.
"""

from highway.errors import HighwayError

# The copies may be this many times as large as the message. So up to 256 items may share anything, and any number of
# items may share what is 256 times as large as one of them.
MAX_RATIO = 256
ALWAYS_ALLOWED_BYTES = 2 * 1024 * 1024  # what an `unpack` sink may make of any message by default
MAX_BYTES = 32 * 1024 * 1024
# A nested field's name repeats the keys that lead to it. This length keeps those copies within MAX_RATIO, and fits the
# longest Sparkplug name. A field with a longer name isn't listed, but can be read by its path.
MAX_NAME_CHARS = 1024
MAX_DEPTH = 1000  # of objects and lists in JSON; far below the depth at which the parser runs out of stack

# What parsing adds to the text of a value, and of an object or a list. `{},` has 3 bytes, and takes 72 once parsed.
_VALUE_BYTES = 8
_CONTAINER_BYTES = 32
MAX_PARSED_RATIO = 1 + _CONTAINER_BYTES  # the most that `parsed_bytes` counts for one byte


class ExpansionError(HighwayError):
    """A message would expand beyond the limit. The text quotes nothing of the message."""

    def __init__(
        self,
        what: str = "the message repeats too much in its readings",
        hint: str = "shorten what they share, or send fewer at once",
    ) -> None:
        super().__init__(what, hint)


def allowed_bytes(message_bytes: int) -> int:
    """Return the total size that the copies from a message may have."""
    return min(max(MAX_RATIO * message_bytes, ALWAYS_ALLOWED_BYTES), MAX_BYTES)


def check_copies(copied_bytes: int, message_bytes: int) -> None:
    """Raise ExpansionError if copies of this total size are too much for a message of `message_bytes`."""
    if copied_bytes > allowed_bytes(message_bytes):
        raise ExpansionError


def parsed_bytes(json_text: str) -> int:
    """Return the size to count for one copy of a JSON text that is parsed again."""
    containers = json_text.count("{") + json_text.count("[")
    return len(json_text) + _VALUE_BYTES * json_text.count(",") + _CONTAINER_BYTES * containers
