"""A JetStream key-value bucket, compatible with the `nats kv` command.

The bucket class of nats-py is tied to one connection, and may read from a stale replica. `Bucket` survives reconnects,
and its `get` always asks the stream leader.
"""

from hashlib import blake2b

from .errors import ConflictError
from .format import Stored
from .link import Link


def hashed(name: bytes) -> str:
    """Hash an arbitrary name into a valid bucket key."""
    return blake2b(name, digest_size=16).hexdigest()


class Bucket:
    """One bucket. A key's revision is the stream sequence number of its latest value.

    All methods raise StorageError.
    """

    def __init__(self, link: Link, name: str) -> None:
        self._link = link
        self._stream = f"KV_{name}"
        self._prefix = f"$KV.{name}."

    async def create(self, replicas: int, ttl_s: float = 0, republish: str = "") -> None:
        """Create the bucket if it is missing. Keys expire `ttl_s` after their last update; 0 means never.

        If `republish` is set, the servers publish each change on that subject, and allow a TTL per value.
        """
        config = {
            "name": self._stream,
            "subjects": [f"{self._prefix}>"],
            "storage": "file",
            "num_replicas": replicas,
            "max_msgs_per_subject": 1,
            "max_age": int(ttl_s * 1e9),
            "discard": "new",
            "allow_rollup_hdrs": True,
        }
        if republish:
            config |= {"republish": {"src": f"{self._prefix}*", "dest": republish}}
            config |= {"allow_direct": True, "allow_msg_ttl": True}
        await self._link.create_stream(config)

    async def get(self, key: str) -> Stored | None:
        return await self._link.read_leader(self._stream, last_by_subj=self._prefix + key)

    async def put(self, key: str, value: bytes, revision: int | None = None, ttl_s: int = 0) -> int:
        """Set a key, and return its new revision.

        Raises ConflictError if `revision` is given and isn't the key's current revision. A missing key has revision 0.
        """
        return await self._link.store(self._prefix + key, value, after_on_subject=revision, ttl_s=ttl_s)

    async def delete(self, key: str) -> None:
        await self._link.purge(self._stream, subject=self._prefix + key)

    async def keys(self) -> set[str]:
        state = (await self._link.describe(self._stream, subjects_filter=">"))["state"]
        return {subject.removeprefix(self._prefix) for subject in state.get("subjects") or ()}

    async def last_revision(self) -> int:
        return int((await self._link.describe(self._stream))["state"]["last_seq"])

    async def ends_at(self, revision: int) -> bool:
        """Return whether `revision` is the bucket's latest. If it is, this call adds a revision by writing a key.

        The check uses a conditional write instead of a read. A server that has just lost the leadership could answer a
        read with stale data.
        """
        try:
            await self._link.store(self._prefix + "end", b"", after=revision)
        except ConflictError:
            return False
        return True

    async def changes_after(self, revision: int) -> list[Stored]:
        """Return a batch of the values stored after `revision`, read from any replica."""
        return await self._link.read(self._stream, seq=revision + 1, next_by_subj=">")
