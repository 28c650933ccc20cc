"""One sync of the journal: make a range of frames durable, and check that the disk reads them back."""

from typing import NamedTuple

from highway.errors import DiskFailedError
from highway.storage.disk.filesystem import DISK_HINT, FileSystem, is_shortage

from .files import JournalFile
from .format import FRAME_HEADER_BYTES, checksum, make_position, parse_frame_header
from .sync_mark import SyncMark, SyncMarker

# Reading back in chunks takes a fifth of the time of one large read, because it needs no fresh memory.
_READ_BYTES = 256 * 1024


class Sync(NamedTuple):
    """The frames that one sync covers: those that were written but not yet synced when the sync began."""

    file: JournalFile
    start: int
    end: int
    crc: int  # one checksum over all the frames, because checking thousands of small ones takes milliseconds
    last_entry: int
    next_frame: int

    def run(self, filesystem: FileSystem, verify: str, marker: SyncMarker | None) -> None:
        """Sync the frames, read them back and store the mark. After a DiskFailedError, never sync the file again."""
        try:
            filesystem.fdatasync(self.file.fd)
            if verify != "off":
                self._read_back(filesystem, verify)
            if marker is not None:
                marker.write(SyncMark(self.next_frame, make_position(self.file.sequence, self.end)))
        except OSError as error:
            raise DiskFailedError(f"{self.file.path}: sync failed: {error}", DISK_HINT) from error

    def _read_back(self, filesystem: FileSystem, verify: str) -> None:
        """Read and check the frames. Without O_DIRECT this finds faults of memory, but not of the medium."""
        crc = 0
        for position in range(self.start, self.end, _READ_BYTES):
            crc = checksum(self._read(filesystem, verify, min(_READ_BYTES, self.end - position), position), crc)
        if crc != self.crc:
            data = self._read(filesystem, verify, self.end - self.start, self.start)
            where = f"{self.file.path}: at byte {self.start + self._first_damaged(data)}"
            raise DiskFailedError(f"{where}: the disk reads back other bytes than were written", DISK_HINT)

    def _read(self, filesystem: FileSystem, verify: str, length: int, position: int) -> bytes:
        data = None
        if verify == "direct":
            try:
                data = filesystem.read_direct(self.file.path, length, position)
            except OSError as error:
                if not is_shortage(error):  # without a free descriptor, read from the page cache instead
                    raise
        return filesystem.pread(self.file.fd, length, position) if data is None else data

    def _first_damaged(self, data: bytes) -> int:
        """Return the position after the intact frames at the start of `data`."""
        position = 0
        while (frame := parse_frame_header(data, position, self.file.salt)) is not None:
            body = position + FRAME_HEADER_BYTES
            if not frame.fits(memoryview(data)[body : body + frame.length]):
                break
            position = body + frame.length
        return position
