"""Write payloads of Sparkplug B byte by byte, without the library that the broker reads them with."""

import struct

INT8, INT16, INT32, INT64, UINT8, UINT16, UINT32, UINT64, FLOAT, DOUBLE, BOOLEAN, STRING = range(1, 13)
BYTES, TEMPLATE = 17, 19


def varint(number):
    encoded = bytearray()
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    return bytes([*encoded, number])


def field(number, value):
    """Encode an integer or bytes; nothing for None."""
    if value is None:
        return b""
    if isinstance(value, bytes):
        return varint(number << 3 | 2) + varint(len(value)) + value
    return varint(number << 3) + varint(value)


def value_field(datatype, value, sign_bits=32):
    """Encode a value. A negative one of up to 32 bits has its sign extended to `sign_bits`."""
    if datatype in (INT64, UINT64):
        return field(11, value % (1 << 64))
    if datatype <= UINT32:
        return field(10, value % (1 << sign_bits) if value < 0 else value)
    if datatype == FLOAT:
        return varint(12 << 3 | 5) + struct.pack("<f", value)
    if datatype == DOUBLE:
        return varint(13 << 3 | 1) + struct.pack("<d", value)
    if datatype == BOOLEAN:
        return field(14, int(value))
    if datatype == TEMPLATE:
        return field(18, b"".join(field(2, member) for member in value))
    return field(15, value.encode()) if datatype == STRING else field(16, value)


def metric(name, datatype, value, *, alias=None, time=None, quality=None, is_transient=False, sign_bits=32):
    """Encode a metric. Without a name it has no type either, as in data."""
    parts = [field(1, name and name.encode()), field(2, alias), field(3, time), field(4, name and datatype)]
    if is_transient:
        parts.append(field(6, 1))
    if quality is not None:
        parts.append(field(9, field(1, b"Quality") + field(2, field(1, INT32) + field(3, quality))))
    parts.append(field(7, 1) if value is None else value_field(datatype, value, sign_bits))
    return b"".join(parts)


def payload(*metrics, time=None, seq=None, bd_seq=None):
    """Encode a payload."""
    if bd_seq is not None:
        metrics = (*metrics, metric("bdSeq", UINT64, bd_seq))
    return field(1, time) + b"".join(field(2, one) for one in metrics) + field(3, seq)
