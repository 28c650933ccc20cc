"""A clock that tests control."""


class ManualClock:
    """A clock that moves only when they call `advance` or `step`.

    Without a name in `boot`, each start of a broker looks like one after a boot of the machine.
    """

    __slots__ = ("_monotonic", "_now_ms", "boot", "is_synchronised")

    def __init__(self, now_ms: int = 1_790_000_000_000) -> None:
        self._now_ms = now_ms
        self._monotonic = 0.0
        self.boot = ""
        self.is_synchronised = False

    def now_ms(self) -> int:
        return self._now_ms

    def monotonic(self) -> float:
        return self._monotonic

    def synchronised_ms(self) -> int | None:
        return self._now_ms // 1000 * 1000 if self.is_synchronised else None

    def advance(self, seconds: float) -> None:
        """Move both clocks forward by `seconds`."""
        self._now_ms += round(seconds * 1000)
        self._monotonic += seconds

    def step(self, seconds: float) -> None:
        """Set only the wall clock forward, as an operator or NTP does. The kernel then calls it unsynchronised."""
        self.is_synchronised &= not seconds
        self._now_ms += round(seconds * 1000)
