"""Searching one journal file for frames. The file is read in pieces, because it is large even if it has few frames."""

from collections.abc import Iterator
from pathlib import Path

from highway.storage.disk.filesystem import FileSystem, read_file_at, read_salvaged
from highway.storage.settings import MIB

from .format import (
    FIRST_FRAME,
    FRAME_HEADER_BYTES,
    FRAME_MAGIC,
    FileHeader,
    FrameHeader,
    parse_file_header,
    parse_frame_header,
)

_PIECE_BYTES = MIB


class ScannedFile:
    """An open journal file that is read from start to end. Zeros replace the blocks that the disk can't read."""

    def __init__(self, filesystem: FileSystem, path: Path, fd: int) -> None:
        self.path = path
        self.size = filesystem.size(fd)
        self.unreadable: list[tuple[int, int]] = []  # (start, end) of each unreadable block found so far
        self.frames_end = 0  # the end of the last frame with a valid header, even if its body is damaged
        self._filesystem = filesystem
        self._fd = fd

    def header(self) -> FileHeader:
        """Return the header. Raises CorruptionError if both copies are damaged, and OSError if they are unreadable."""
        data = read_file_at(self._filesystem, self._fd, self.path, FIRST_FRAME, 0)
        return parse_file_header(data, str(self.path))

    def frames(self, start: int, salt: int) -> Iterator[tuple[int, FrameHeader]]:
        """Yield (offset, header) of each valid frame from the offset `start` on."""
        end = start  # of the last valid frame
        next_sequence = reread_from = -1
        while start < self.size:
            found = list(self._frames_in_piece(start, salt))
            skips_frames = bool(found) and found[0][1].sequence != next_sequence
            if skips_frames and reread_from < end < start:
                # A running broker may have written those frames to the previous piece after that piece was read.
                start = reread_from = end
                continue
            for offset, header in found:
                yield offset, header
                end = offset + FRAME_HEADER_BYTES + header.length
                next_sequence = header.sequence + 1
            start = max(end, start + _PIECE_BYTES)

    def _frames_in_piece(self, start: int, salt: int) -> Iterator[tuple[int, FrameHeader]]:
        piece = self._read_piece(start)
        at = 0
        while at >= 0:
            header = parse_frame_header(piece, at, salt)
            if header is not None and header.fits(self._body(header, piece, start, at)):
                yield start + at, header
                at += FRAME_HEADER_BYTES + header.length
            else:
                at = piece.find(FRAME_MAGIC, at + 1)

    def used_bytes(self) -> int:
        """Return the length of the file without trailing zeros, or 0 if it contains no frame magic."""
        length = 0
        has_magic = False
        for start in range(0, self.size, _PIECE_BYTES):
            if used := self._read_piece(start).rstrip(b"\0"):
                length = start + len(used)
                has_magic = has_magic or FRAME_MAGIC in used
        return length if has_magic else 0

    def _body(self, header: FrameHeader, piece: bytes, start: int, at: int) -> bytes | memoryview:
        """Return the body of the frame at index `at` of a piece, and update `frames_end`. The piece begins at `start`."""
        at += FRAME_HEADER_BYTES
        body: bytes | memoryview = memoryview(piece)[at : at + header.length]
        if len(body) < header.length:
            body = self._read(start + at, header.length)
        self.frames_end = start + at + len(body)
        return body

    def _read_piece(self, start: int) -> bytes:
        """Read the piece at `start`. Pieces overlap, so that each frame header is complete in one of them."""
        return self._read(start, _PIECE_BYTES + FRAME_HEADER_BYTES)

    def _read(self, start: int, length: int) -> bytes:
        # A block that is read twice must count only once towards the limit of `read_salvaged`.
        self.unreadable[:] = [block for block in self.unreadable if block[0] < start]
        return read_salvaged(self._filesystem, self._fd, min(length, self.size - start), start, self.unreadable)
