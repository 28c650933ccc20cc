"""The time source for a cluster's logs: the wall clock, without corrections."""

from highway.clock import Clock
from highway.storage import Record


class WallTime:
    """Implements `storage.interface.Times` without clock corrections, because the NATS servers set the commit times."""

    doubt = ""

    def __init__(self, clock: Clock) -> None:
        self.now_ms = clock.now_ms

    def age_ms(self, commit_ms: int) -> int:
        return max(0, self.now_ms() - commit_ms)

    def older_age_ms(self, commit_ms: int) -> int:
        return self.age_ms(commit_ms)

    def wall_ms(self, commit_ms: int) -> int:
        return commit_ms

    def original_ms(self, commit_ms: int) -> int:
        return self.wall_ms(commit_ms)

    def compare(self, wall_ms: int) -> None:
        """Do nothing, because the NATS servers set the commit times."""

    def corrected(self, clock: Clock) -> Clock:
        return clock

    def dated(self, record: Record) -> Record:
        return record
