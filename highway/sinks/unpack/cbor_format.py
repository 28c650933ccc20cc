"""`format: cbor` (RFC 8949). Needs the extra `cbor`."""

from collections.abc import Callable
from datetime import datetime
from io import BytesIO
from typing import Any

import cbor2

from .binary_format import CHECK_FORMAT, MAX_DEPTH, TOO_DEEP, BinaryFormat
from .cbor_outline import check_outline
from .floats import WHOLE_NUMBER_LIMIT
from .json_values import INVALID_KEY, as_json_values, float32_pattern
from .readings import UnpackError

_FLOAT32 = float32_pattern(b"\xfa")
_MAX_BIGNUM_BYTES = 16
_EXACT_FLOAT_LIMIT = 2**53  # from here on, a 64-bit float can't hold every whole number
# cbor2 counts tags as levels too. This leaves space for them, and `as_json_values` applies the exact limit.
_MAX_DEPTH_WITH_TAGS = 4 * MAX_DEPTH
_HARMLESS_BYTES = 4096  # no payload of this size takes more than a few milliseconds, so it needs no `check_outline`


class CborFormat(BinaryFormat):
    """Decodes CBOR."""

    def _parse(self, payload: bytes) -> Any:
        if len(payload) > _HARMLESS_BYTES:
            check_outline(payload)
        stream = BytesIO(payload)
        try:
            content = cbor2.load(stream, semantic_decoders=_TAG_DECODERS, max_depth=_MAX_DEPTH_WITH_TAGS)
        except cbor2.CBORDecodeError as error:
            raise UnpackError(_reason_of(error)) from None
        if stream.tell() != len(payload):
            raise UnpackError(f"the payload isn't valid CBOR: more bytes follow its first value; {CHECK_FORMAT}")
        return as_json_values(content, payload, _FLOAT32)


def _reason_of(error: cbor2.CBORDecodeError) -> str:
    cause: BaseException = error
    while cause.__cause__ is not None:  # cbor2 wraps the errors of the tag decoders
        cause = cause.__cause__
    if isinstance(cause, UnpackError):
        return str(cause)
    return TOO_DEEP if "nesting depth" in str(cause) else f"the payload isn't valid CBOR; {CHECK_FORMAT}"


# Tags. cbor2 calls a decoder with the tag's content, and with whether that is part of a key.


def _untagged(content: Any, _is_key: bool) -> Any:  # noqa: FBT001
    return content


def _unix_seconds(text: Any, _is_key: bool) -> float:  # noqa: FBT001
    moment = datetime.fromisoformat(text)
    if moment.tzinfo is None:
        raise UnpackError("the payload has a timestamp without a time zone")
    return moment.timestamp()


def _bignum(data: Any, is_key: bool) -> int:  # noqa: FBT001
    if is_key:  # unlike 64-bit integers, thousands of these can have the same hash
        raise UnpackError(INVALID_KEY)
    if type(data) is not bytes or len(data) > _MAX_BIGNUM_BYTES:
        raise UnpackError(f"the payload has a big number that is invalid, or longer than {_MAX_BIGNUM_BYTES} bytes")
    return int.from_bytes(data)


def _negative_bignum(data: Any, is_key: bool) -> int:  # noqa: FBT001
    return -1 - _bignum(data, is_key)


def _decimal_fraction(parts: Any, _is_key: bool) -> float:  # noqa: FBT001
    if type(parts) is not list or list(map(type, parts)) != [int, int]:
        raise UnpackError("the payload has an invalid decimal fraction")
    exponent, mantissa = parts
    rounded = float(f"{mantissa}e{exponent}")  # rounds correctly, and computes no huge power of ten
    if _EXACT_FLOAT_LIMIT <= abs(rounded) <= WHOLE_NUMBER_LIMIT:
        whole, remainder = divmod(mantissa * 10 ** max(exponent, 0), 10 ** max(-exponent, 0))
        if not remainder:
            return int(whole)
    return rounded


def _refuse_reference(_content: Any, _is_key: bool) -> None:  # noqa: FBT001
    raise UnpackError("the payload has references: turn off value sharing and string references in the encoder")


class _TagDecoders(dict[int, Callable[[Any, bool], Any]]):
    """Has a decoder for every tag, so that cbor2's own never run: they compile patterns, parse mail and build cycles."""

    def __missing__(self, tag: int) -> Callable[[Any, bool], Any]:
        return _untagged  # the content of tag 1 is Unix seconds already


_TAG_DECODERS = _TagDecoders(
    {
        0: _unix_seconds,
        2: _bignum,
        3: _negative_bignum,
        4: _decimal_fraction,
        25: _refuse_reference,  # to a string
        29: _refuse_reference,  # to a shared value
    }
)
