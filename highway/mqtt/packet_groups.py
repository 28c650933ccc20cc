"""Split outgoing data at packet boundaries, so that each TLS record or WebSocket frame holds whole packets."""

from highway.speedups import prefer_c

_MAX_LENGTH_BYTES = 4  # the maximum size of the Remaining Length field


@prefer_c
def group_packets(data: bytes, max_bytes: int, /) -> list[bytes]:
    """Divide packets into groups of at most `max_bytes`. A larger packet is a group of its own.

    Trailing bytes that don't form a complete packet are treated as one packet.
    """
    groups = []
    start = position = 0
    while position < len(data):
        end = _end_of_packet(data, position)
        if end - start > max_bytes and position > start:
            groups.append(data[start:position])
            start = position
        position = end
    if data:
        groups.append(data[start:])
    return groups


def _end_of_packet(data: bytes, position: int) -> int:
    remaining = 0
    for index, digit in enumerate(data[position + 1 : position + 1 + _MAX_LENGTH_BYTES]):
        remaining |= (digit & 0x7F) << 7 * index
        if digit < 0x80:
            return min(position + 2 + index + remaining, len(data))
    return len(data)
