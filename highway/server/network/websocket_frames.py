"""Cuts a client's large WebSocket frames into fragments as their bytes arrive, so that no frame needs a size limit.

One frame may hold any number of MQTT packets: MQTT.js joins all that are waiting, and Firefox sends them as one frame.
`websockets` returns a frame only when it is complete, so it would have to buffer the whole burst.

RFC 6455, section 5.4, lets an intermediary split a frame. The first fragment keeps the opcode and the reserved bits, and
the last one keeps FIN. An invalid frame therefore stays invalid, and `websockets` does all checking and unmasking.
"""

MAX_FRAME_BYTES = (1 << 63) - 1  # RFC 6455: the highest bit of a length must be 0

_FIN = 0x80  # in the first byte of a header
_MASKED = 0x80  # in the second byte, whose other bits are a length up to `_MAX_SHORT_BYTES`, or one of the next two
_LENGTH_16, _LENGTH_64 = 126, 127
_MAX_SHORT_BYTES = 125  # also the limit of a control frame, which must not be fragmented
_MASK_BYTES = 4
_SHORT_HEADER_BYTES = 2 + _MASK_BYTES


class FrameCutter:
    """Turns the received bytes of one connection into complete frames. It buffers less than one short frame."""

    __slots__ = ("_first_byte", "_held", "_mask", "_missing_bytes")

    def __init__(self) -> None:
        self._held = b""  # an incomplete header, or an incomplete short frame
        # The rest of the frame that is being cut, as if that rest were a frame of its own.
        self._first_byte = 0
        self._missing_bytes = 0
        self._mask = b""

    def cut(self, data: bytes) -> bytes:
        """Return the frames for the next received bytes. A frame that has arrived in one piece is unchanged."""
        if missing_bytes := self._missing_bytes:
            fragment = self._fragment(data[:missing_bytes])
            return fragment if self._missing_bytes else fragment + self.cut(data[missing_bytes:])
        data = self._held + data
        end = len(data)
        start = 0  # of the first frame that isn't known to be complete
        while start + 1 < end:
            size = data[start + 1] - _MASKED
            if size < 0:
                return data  # `websockets` refuses an unmasked frame, and discards all later bytes
            payload_start = start + _SHORT_HEADER_BYTES
            if size > _MAX_SHORT_BYTES:
                payload_start += 2 if size == _LENGTH_16 else 8
                size = int.from_bytes(data[start + 2 : payload_start - _MASK_BYTES])
            if payload_start + size <= end:
                start = payload_start + size
            elif size > MAX_FRAME_BYTES:
                return data  # refused as well
            elif size > _MAX_SHORT_BYTES and payload_start <= end:
                self._begin_cutting(data[start:payload_start], size)
                return data[:start] + self._fragment(data[payload_start:])
            else:
                break
        self._held = data[start:]
        return data[:start]

    def _begin_cutting(self, header: bytes, size: int) -> None:
        self._held = b""
        self._first_byte = header[0]
        self._missing_bytes = size
        self._mask = header[-_MASK_BYTES:]

    def _fragment(self, payload: bytes) -> bytes:
        """Return the next part of the payload as a frame."""
        self._missing_bytes -= len(payload)
        first_byte = self._first_byte & ~_FIN if self._missing_bytes else self._first_byte
        header = bytes([first_byte]) + _encode_length(len(payload)) + self._mask
        self._first_byte &= _FIN  # the opcode 0 continues a message
        # A mask starts anew in each frame, so rotate it to the byte that the client has used next.
        turn = len(payload) % _MASK_BYTES
        self._mask = self._mask[turn:] + self._mask[:turn]
        return header + payload


def _encode_length(size: int) -> bytes:
    """Return the length field of a masked frame, in the shortest form, as RFC 6455 requires."""
    if size <= _MAX_SHORT_BYTES:
        return bytes([_MASKED | size])
    if size < 1 << 16:
        return bytes([_MASKED | _LENGTH_16]) + size.to_bytes(2)
    return bytes([_MASKED | _LENGTH_64]) + size.to_bytes(8)
