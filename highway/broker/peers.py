"""The other nodes of a broker. This is all that its parts know of clusters; the folder `cluster` has the code for those."""

from collections.abc import Callable, Sequence

from highway.storage import Log

from .access.authentication import Login
from .extensions.generations import Generations


class Peers:
    """The peers of a single broker, which has none."""

    may_subscribe = False  # whether a topic may have subscribers that this broker doesn't know
    may_publish = False  # whether messages that this broker doesn't know yet may come before its next one
    may_take_sessions = False  # whether others may change what is stored for a session
    late_ms = 0  # how long others may still use the earlier topic entries after a change
    generations_type = Generations

    def export_state(self, state: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Return the state of an engine as a single broker stores it."""
        return state

    def import_state(self, state: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Store the parts of a single broker's state that an unused engine doesn't keep as puts; return the others."""
        return state

    async def take_client(self, login: Login, claim: Sequence[object], opened_at: float) -> None:
        """Wait until no other node serves a client, and the registry has its session if there is one.

        `claim` is its `admission.Claim`, and `opened_at` that of its link. That node checks both before anything changes.
        Raises ProtocolError to refuse the client.
        """

    def end_before_change(self, log: Log) -> int:
        """Return where a log ended before any node used the topic entries that come into force here now."""
        return log.log_end_offset

    def check_safe(self) -> None:
        """Raise StorageError if a publisher can't have the durability SAFE."""

    def watch(self, close_connections: Callable[[], None]) -> None:
        """Call `close_connections` whenever clients have to use other nodes, or may do so already."""

    def follow(self, prefix: bytes, changed: Callable[[bytes], None]) -> None:
        """Call `changed` with each stored key that begins with `prefix` when another node has changed it."""

    def before_reads(self) -> None:
        """Check what `watch` does before received packets are handled."""
