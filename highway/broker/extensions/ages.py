"""Tell a bridge that uses `bookmarks` how old its messages are. This works even if the brokers' wall clocks differ.

    CONNACK, SUBACK   highway-clock: <ms>             a monotonic clock of this broker
    PUBLISH           highway-age: <age> <clock>      in ms, when it is sent; after the origin

The bridge compares `highway-clock` with its own clock, so that it can add a message's transit time to the age.
"""

from highway.broker.core import Core

from .bridge_properties import BridgeKind
from .replay_requests import user_property

AGE = "highway-age"
CLOCK = "highway-clock"


def clock_ms(core: Core) -> int:
    """Return the value of `highway-clock`."""
    return int(core.clock.monotonic() * 1000)


def age(kind: BridgeKind, core: Core, commit_ms: int) -> bytes:
    """Return the `highway-age` property for a message that is sent now; b"" if the client doesn't support it."""
    if kind < BridgeKind.BOOKMARKING:
        return b""
    age_ms = core.time.older_age_ms(commit_ms) if commit_ms else 0
    return user_property(AGE, f"{age_ms} {clock_ms(core)}")
