"""The exceptions for failed NATS requests. The error codes come from `server/errors.json` in nats-server."""

from typing import Any

from highway.errors import StorageError

NO_MESSAGE = 10037
STREAM_EXISTS = 10058
_STREAM_NOT_FOUND = 10059
# Codes worth retrying: the servers are starting, stopping, overloaded, without a quorum, or still creating a stream.
_TEMPORARY = {10004, 10005, 10008, 10009, 10076, 10118, 10167, 10202}
# 10164 means that another conditional write is still being replicated.
_WRONG_SEQUENCE = {10071, 10164}
NO_SPACE = "the store of a server is full: raise its max_file_store, lower retention_bytes, or trim a log"
_HINTS = {
    10002: "the NATS account has no space left: raise its limits, or trim a log",
    10023: NO_SPACE,
    10027: "raise max_streams of the NATS account",
    10039: "enable JetStream for the NATS account",
    10047: NO_SPACE,
}


class UnavailableError(StorageError):
    """The servers don't answer, or can't work now. The same request may succeed later."""


class MissingStreamError(UnavailableError):
    """The stream doesn't exist, or the server that answered doesn't know it yet."""


class NoResponderError(UnavailableError):
    """No server or node listens on the subject of a request."""


class ConflictError(StorageError):
    """A conditional write failed, because the stream or subject doesn't end at the expected sequence number."""


class RefusedError(StorageError):
    """The servers refuse a request until an operator acts. `code` is the error code of JetStream, or 0."""

    def __init__(self, what: str, why: str, code: int = 0, hint: str = "") -> None:
        super().__init__(f"the NATS servers refused {what}: {why}", hint)
        self.code = code


class RunningNodeError(StorageError):
    """A command needs all nodes to be stopped."""

    def __init__(self) -> None:
        super().__init__("a node of this cluster is running", "stop all nodes first; the NATS servers must run")


def error_of(what: str, error: dict[str, Any]) -> StorageError:
    """Convert an error reply from the NATS servers into an exception."""
    code, why = error.get("err_code", 0), str(error.get("description"))
    if code == _STREAM_NOT_FOUND:
        return MissingStreamError(f"{what}: the NATS servers don't have this stream")
    if code in _WRONG_SEQUENCE:
        return ConflictError(f"{what}: {why}")
    if "insufficient storage" in why:  # check the text, because the same code is also used when servers are offline
        return RefusedError(what, why, code, NO_SPACE)
    # Raft errors, such as a leader change, have no code. A stopping server reports that its store is "closed".
    if code in _TEMPORARY or not code or why.endswith("closed"):
        return UnavailableError(f"{what}: the NATS servers can't do it now ({why})")
    return RefusedError(what, why, code, _HINTS.get(code, ""))
