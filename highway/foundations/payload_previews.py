"""The start of a payload, as the API's lists show it."""

import base64
import codecs

PREVIEW_BYTES = 500  # lists show only this much of each payload


def preview_members(start: bytes, size: int) -> dict[str, str]:
    """Return `payload` or `payload_base64` for the `start` of a payload of `size` bytes.

    `start` may end in the middle of a UTF-8 character.
    """
    try:
        return {"payload": codecs.getincrementaldecoder("utf-8")().decode(start, final=len(start) == size)}
    except UnicodeDecodeError:
        return {"payload_base64": base64.b64encode(start).decode()}


def preview_of(payload: bytes) -> dict[str, str]:
    """Return `preview_members` for a whole payload."""
    return preview_members(payload[:PREVIEW_BYTES], len(payload))
