"""The report of recovery, for the log, health checks and tests."""

from dataclasses import dataclass, field
from pathlib import Path

from highway.errors import CorruptionError
from highway.foundations.log_lines import counted
from highway.storage.gaps import Gap

_MAX_LINES = 50  # a badly damaged directory must not fill the log file


@dataclass(slots=True)
class LostState:
    """Changes of the broker's state that were lost with damaged journal frames or a damaged snapshot."""

    # Keys whose last change is lost, or may be lost: their values may be old.
    keys: set[bytes] = field(default_factory=set)
    # True if it is unknown which keys the lost changes affected. `keys` then lacks any keys that they created.
    unknown: bool = False
    # The values before the damage, for keys that changed after it.
    earlier: dict[bytes, bytes | None] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return self.unknown or bool(self.keys)

    def __str__(self) -> str:
        if self.unknown:
            return "changes of the broker's state are lost; it is unknown which"
        count = len(self.keys)
        return f"{counted(count, 'change')} of the broker's state {'are' if count > 1 else 'is'} lost"


@dataclass(slots=True)
class RecoveryReport:
    """What one open found and did."""

    clean: bool = False  # the broker was stopped properly, and all files are as its last checkpoint says
    new: bool = False  # there was no data directory before
    rebuilt: bool = False  # no checkpoint was readable, so the state was rebuilt from segments and journal
    seconds: float = 0.0
    frames_replayed: int = 0  # the number of journal frames replayed
    records_recovered: int = 0  # read from the journal because no segment had them
    torn: list[tuple[Path, int, int]] = field(default_factory=list)  # (path, start, end) of torn tails
    logs: int = 0
    damaged: list[CorruptionError] = field(default_factory=list)  # damage to data that had been durable
    gaps: list[tuple[str, Gap]] = field(default_factory=list)  # (log name, gap) recorded by this open
    closed_gaps: set[str] = field(default_factory=set)  # logs with missing records of which an intact copy was found
    lost_state: LostState = field(default_factory=LostState)
    remote: bool = False  # the data is on other servers, so there is nothing to recover

    @property
    def torn_bytes_cut(self) -> int:
        return sum(end - start for _, start, end in self.torn)

    @property
    def lost_offsets(self) -> int:
        """The number of offsets in durable records that are lost."""
        return sum(gap.to_offset - gap.from_offset for _, gap in self.gaps if gap.reason == "corruption")

    def damage_lines(self) -> list[str]:
        """Return log lines that describe the damage and the lost offsets. Lines beyond `_MAX_LINES` are omitted."""
        lines = [f"damaged: {error}" for error in self.damaged]
        lines += [
            f"log {name}: offsets {gap.from_offset} to {gap.to_offset - 1} are lost"
            for name, gap in self.gaps
            if gap.reason == "corruption"
        ]
        if self.lost_state:
            lines.append(str(self.lost_state))
        if len(lines) > _MAX_LINES:
            lines[_MAX_LINES:] = [f"{len(lines) - _MAX_LINES} more; highway log verify lists all of them"]
        return lines

    def __str__(self) -> str:
        if self.remote:
            return "joined the cluster"
        if self.new:
            return "new data directory"
        parts = ["clean stop" if self.clean else "unclean stop", f"{counted(self.logs, 'log')} in {self.seconds:.2f} s"]
        if not self.clean:
            frames = counted(self.frames_replayed, "journal frame")
            records = counted(self.records_recovered, "record")
            parts.append(f"{frames} replayed, {records} recovered")
        if self.torn_bytes_cut:
            parts.append(f"{counted(self.torn_bytes_cut, 'torn byte')} cut and kept in quarantine")
        if self.rebuilt:
            parts.append("state rebuilt without a checkpoint")
        if losses := sum(gap.may_be_loss for _, gap in self.gaps):
            parts.append(f"{counted(losses, 'gap')} recorded")
        elif self.gaps:
            parts.append("only unused offsets skipped")
        if self.closed_gaps:
            parts.append(f"intact copies of missing records found in {counted(len(self.closed_gaps), 'log')}")
        if self.damaged:
            lost = f"{counted(self.lost_offsets, 'offset')} lost"
            parts.append(f"{counted(len(self.damaged), 'damaged range')}, {lost}: {self.damaged[0]}")
        if self.lost_state:
            parts.append(str(self.lost_state))
        return "; ".join(parts)
