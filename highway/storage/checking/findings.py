"""The results of a verification, for the commands that print them."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

RECORDED = "the lost offsets are recorded as a gap"  # what a repair does about lost records


class LostOffsets(NamedTuple):
    """A range of lost offsets of one log; if the exact range is unknown, the largest possible one."""

    log: str
    from_offset: int
    to_offset: int  # exclusive
    recorded: bool = False  # whether the checkpoint already lists these offsets as a gap

    @property
    def total(self) -> int:
        return self.to_offset - self.from_offset


@dataclass(frozen=True, slots=True)
class Finding:
    """One fault in a data directory."""

    kind: str  # segment, index, journal, checkpoint, snapshot, format, hole, torn, unreadable
    path: Path
    position: int
    end_position: int | None  # exclusive; None: unknown, or to the end of the file
    reason: str
    log: str = ""
    lost: tuple[LostOffsets, ...] = ()
    damaged: bool = True  # False if the finding isn't known to be damage, such as a torn frame after a crash
    remedy: str = ""  # what `highway log repair` does about it
    stale_keys: tuple[bytes, ...] = ()  # keys of the broker's state whose last change is lost

    @property
    def is_recorded(self) -> bool:
        """Whether all lost offsets are already recorded as gaps."""
        return bool(self.lost) and all(lost.recorded for lost in self.lost)

    def __str__(self) -> str:
        where = f"{self.path}: byte {self.position}"
        if self.end_position is not None:
            where = f"{self.path}: bytes {self.position}..{self.end_position - 1}"
        text = f"{where}: {self.reason}"
        for lost in self.lost:
            recorded = ", recorded as a gap" if lost.recorded else ""
            text += f"; log {lost.log} lost offsets {lost.from_offset}..{lost.to_offset - 1}{recorded}"
        return text


def unreadable(error: OSError, path: Path, log: str = "") -> Finding:
    """Return the finding for a file that the disk can't read now."""
    reason = f"the disk can't read the file now; nothing is known to be lost: {error}"
    return Finding("unreadable", path, 0, None, reason, log)


@dataclass(slots=True)
class CheckedLog:
    """What the verification has read of one log."""

    log: str
    segments: int = 0
    frames: int = 0
    records: int = 0
    bytes: int = 0
    log_start_offset: int = 0
    log_end_offset: int = 0
    records_in_journal: int = 0  # records that aren't in a segment yet

    @property
    def offsets(self) -> str:
        """The readable offsets as "first..last", or "none"."""
        if self.log_end_offset <= self.log_start_offset:
            return "none"
        return f"{self.log_start_offset}..{self.log_end_offset - 1}"


@dataclass(slots=True)
class Verification:
    """The result of a verification."""

    findings: list[Finding] = field(default_factory=list)
    logs: list[CheckedLog] = field(default_factory=list)
    files: int = 0
    bytes: int = 0
    seconds: float = 0.0

    @property
    def damaged(self) -> list[Finding]:
        """The findings that are damage, without the normal results of a crash."""
        return [finding for finding in self.findings if finding.damaged]

    @property
    def unreadable(self) -> list[Finding]:
        """The findings about files that the disk can't read now; a repair doesn't change them."""
        return [finding for finding in self.findings if finding.kind == "unreadable"]

    @property
    def lost_offsets(self) -> int:
        return sum(lost.total for finding in self.damaged for lost in finding.lost)
