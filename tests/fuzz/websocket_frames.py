"""Compare what `websockets` reads from random frames with what it reads after they have passed a `FrameCutter`.

    python -m tests.fuzz.websocket_frames SECONDS [SEED]

It runs for a tenth of the seconds, like `decoders.py`.
"""

import random
from itertools import pairwise

from websockets.frames import Opcode
from websockets.protocol import Protocol, Side

from highway.server.network.websocket_frames import MAX_FRAME_BYTES, FrameCutter
from tests.fuzz.seeds import run_seeds
from tests.harness.web_socket import BINARY, CLOSE, CONTINUATION, PING, PONG, TEXT, frame

SIZES = (0, 1, 2, 3, 5, 124, 125, 126, 127, 128, 301, 1002, 65_535, 65_536, 70_001)
LONGEST_SHORT_FRAME = 2 + 8 + 4 + 125  # with a length field that is longer than necessary


def odd_frame(rng):
    """Return a frame that is invalid, out of place or merely unusual."""
    payload = rng.randbytes(rng.choice(SIZES))
    key = rng.randbytes(4)
    match rng.randrange(6):
        case 0:
            return frame(rng.randrange(16), payload, fin=rng.random() < 0.7, key=key)
        case 1:
            return frame(rng.choice([0x10, 0x20, 0x40]) | rng.choice([BINARY, CONTINUATION]), payload, key=key)
        case 2:
            return frame(BINARY, payload, masked=False)
        case 3:
            return b"\x82\xff" + (1 << 63 | rng.getrandbits(63)).to_bytes(8)
        case 4:
            return bytes([0x80 | rng.choice([BINARY, PING]), 0xFF]) + len(payload).to_bytes(8) + key + payload
        case _:
            return frame(CLOSE, rng.choice([b"", b"\x03", b"\x03\xe8bye", b"\x03\xe8\xff", payload]), key=key)


def random_frames(rng):
    frames = []
    is_in_message = False
    for _ in range(rng.randint(1, 12)):
        key = rng.randbytes(4)
        if rng.random() < 0.25:
            frames.append(frame(rng.choice([PING, PONG]), rng.randbytes(rng.choice([0, 7, 125])), key=key))
            continue
        opcode = CONTINUATION if is_in_message else rng.choice([BINARY, BINARY, BINARY, TEXT])
        is_in_message = rng.random() < 0.4
        frames.append(frame(opcode, rng.randbytes(rng.choice(SIZES)), fin=not is_in_message, key=key))
    if rng.random() < 0.6:
        frames.insert(rng.randint(0, len(frames)), odd_frame(rng))
    return frames


def random_reads(rng, frames):
    """Cut the stream anywhere, but most often in headers and just before the ends of frames."""
    cuts = {0}
    start = 0
    for each in frames:
        places = [*range(min(16, len(each))), len(each) - 1, *rng.choices(range(len(each)), k=8)]
        cuts.update(start + place for place in rng.choices(places, k=rng.choice([0, 0, 1, 3, 30])))
        start += len(each)
    stream = b"".join(frames)
    return [stream[first:last] for first, last in pairwise([*sorted(cuts), len(stream)])]


def outcome_of(protocol):
    """Return the data bytes, the events with their positions in the data, the pongs, and the close code."""
    data = bytearray()
    events = []
    for event in protocol.events_received():
        if event.opcode in (Opcode.PING, Opcode.PONG, Opcode.CLOSE):
            events.append((len(data), event.opcode, event.data))
            continue
        if event.opcode is not Opcode.CONT:
            events.append((len(data), event.opcode))
        data += event.data
        if event.fin:
            events.append((len(data), "end of message"))
    pongs = [sent for sent in protocol.data_to_send() if sent.startswith(b"\x8a")]
    return data, events, pongs, protocol.close_sent and protocol.close_sent.code


def check_frames(seed):
    """Raise AssertionError at a difference, or if a large frame is buffered. Return the close code, if any."""
    rng = random.Random(seed)
    frames = random_frames(rng)
    whole, cut = (Protocol(Side.SERVER, max_size=MAX_FRAME_BYTES) for _ in range(2))
    whole.receive_data(b"".join(frames))
    cutter = FrameCutter()
    for data in random_reads(rng, frames):
        cut.receive_data(cutter.cut(data))
        assert len(cutter._held) + len(cut.reader.buffer) < LONGEST_SHORT_FRAME, seed
    expected = outcome_of(whole)
    assert outcome_of(cut) == expected, seed
    return expected[-1]


if __name__ == "__main__":
    run_seeds("WebSocket frames", [check_frames])
