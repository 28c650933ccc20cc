"""Creates the Unix socket of a listener."""

import errno
import socket
from pathlib import Path

from highway.foundations.file_owners import create_entry
from highway.foundations.process import socket_address

# Value of `socket_access` -> mode of the file. A client needs the permission to write.
SOCKET_MODES = {"owner": 0o600, "group": 0o660, "all": 0o666}


def listen_unix(path: Path, mode: int, backlog: int) -> socket.socket:
    """Return a non-blocking socket that listens at `path`. Raises OSError."""
    with socket_address(path) as address:
        if path.is_socket():
            if _is_unused(address):
                path.unlink()  # a killed process left it
        elif path.exists():
            raise OSError(errno.EEXIST, "the path is taken")
        listening = socket.socket(socket.AF_UNIX)
        try:
            create_entry(lambda _name, **_options: listening.bind(address), path)
            path.chmod(mode)  # before `listen`, so that no client connects under the mode that the umask gives
            listening.listen(backlog)
        except OSError:
            listening.close()
            raise
    listening.setblocking(False)
    return listening


def _is_unused(address: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        return probe.connect_ex(address) == errno.ECONNREFUSED
