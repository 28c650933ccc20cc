"""The broker's only interface to other cluster nodes. The folder `cluster` has the implementation for clusters."""

from collections.abc import Callable, Sequence

from highway.foundations.stored_keys import GROUP_POSITION
from highway.storage import KeyValues, Log

from .access.authentication import Login
from .extensions.generations import Generations


class Peers:
    """The interface to other nodes, with the behaviour of a single broker. `ClusterPeers` overrides it."""

    may_subscribe = False  # whether a topic may have subscribers that this broker doesn't know
    may_publish = False  # whether other nodes may have stored messages that this broker hasn't seen yet
    may_take_sessions = False  # whether other nodes may change what is stored for a session
    late_ms = 0  # how long other nodes may still use the earlier topic entries after a change
    generations_type = Generations

    def export_state(self, state: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Return the state of an engine as a single broker stores it."""
        return state

    def import_state(self, state: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Import a single broker's state into an empty engine; return the keys that the caller must still store."""
        return state

    def groups_with_positions(self, meta: KeyValues) -> set[bytes]:
        """Return the `$share/<name>/<filter>` of each group that has a stored position."""
        return {key.removeprefix(GROUP_POSITION).rpartition(b"\0")[0] for key, _ in meta.items(GROUP_POSITION)}

    async def take_client(self, login: Login, id_request: Sequence[object], opened_at: float) -> None:
        """Move a client to this node: wait until its previous node has released it, and its session, if any, is loaded.

        `id_request` is the client's `admission.IdRequest`, and `opened_at` is when its connection was opened. The
        previous node checks both before anything changes. Raises ProtocolError to refuse the client.
        """

    @property
    def has_unloaded_sessions(self) -> bool:
        """Whether this node is taking over sessions, so that the broker doesn't have all of them in memory."""
        return False

    @property
    def is_rebalancing(self) -> bool:
        """Whether this node is handing offline sessions to other nodes."""
        return False

    async def wait_for_sessions(self) -> None:
        """Wait until all sessions are loaded, and the handovers in progress, to or from this node, have finished."""

    def end_before_change(self, log: Log) -> int:
        """Return a log's end offset from before any node applied the new topic entries."""
        return log.log_end_offset

    def check_safe(self) -> None:
        """Raise StorageError if the storage can't provide the durability SAFE."""

    def watch(self, close_connections: Callable[[], None]) -> None:
        """Call `close_connections` whenever this node loses its lease, or stalls long enough for clients to move."""

    def follow(self, prefix: bytes, changed: Callable[[bytes], None]) -> None:
        """Call `changed` with each stored key that begins with `prefix` when another node has changed it."""

    def before_reads(self) -> None:
        """Detect a long pause of the process before received packets are handled; see `watch`."""

    def close(self) -> None:
        """Stop taking over sessions, because the broker stops."""
