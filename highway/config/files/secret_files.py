"""Reads secrets from files, to keep them out of the configuration, command lines and logs.

In `{file: token}`, `token` is a path relative to the configuration file's folder, or a file name in
$CREDENTIALS_DIRECTORY, where systemd puts the files of `LoadCredential=`. A file that all users can read or write is
refused.
"""

import os
import shlex
import stat
from dataclasses import dataclass, field
from pathlib import Path

from highway.config.files.file_states import note_file
from highway.config.files.text_files import TextFileError, decode_text, read_bytes, why_unreadable
from highway.errors import HighwayError

_MAX_BYTES = 1024 * 1024


class SecretError(HighwayError, ValueError):
    """A file with a secret can't be used."""


@dataclass(frozen=True, slots=True)
class Secret:
    """A secret and its file. The repr omits the value, so that it is not printed by accident."""

    path: Path
    value: str = field(repr=False)


def secret_file_fault(path: Path) -> str:
    """Return an error if a file isn't regular or is open to all users, else "". Raises OSError if it is missing."""
    found = path.stat()
    if not stat.S_ISREG(found.st_mode):
        return "is not a file"
    if not found.st_mode & (stat.S_IROTH | stat.S_IWOTH):
        return ""
    permission = "read" if found.st_mode & stat.S_IROTH else "write"
    # Suggest sudo if the operator's own shell may lack permission: only root and the file's owner can run chmod.
    needs_sudo = "SUDO_USER" in os.environ or os.geteuid() not in (0, found.st_uid)
    sudo = "sudo " if needs_sudo else ""
    return f"all users of this machine can {permission} it; run: {sudo}chmod o-rwx {shlex.quote(str(path))}"


def find_secret_file(name: str, folder: Path) -> Path:
    """Resolve `name` relative to `folder`. A bare file name that isn't there is looked up in $CREDENTIALS_DIRECTORY."""
    path = Path(os.path.normpath(folder / name))
    note_file(path)
    credentials = os.environ.get("CREDENTIALS_DIRECTORY")
    if credentials and Path(name).name == name and (Path(credentials) / name).is_file() and not path.exists():
        path = Path(credentials) / name
        note_file(path)
    return path


def is_missing(path: Path) -> bool:
    """Return whether a file is known not to exist. A file in a folder that can't be entered isn't missing."""
    try:
        path.stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def is_credential(path: Path) -> bool:
    """Return whether a file is the copy that systemd made for `LoadCredential=` when the service started."""
    credentials = os.environ.get("CREDENTIALS_DIRECTORY")
    return bool(credentials and path.is_relative_to(credentials))


def read_private_file(path: Path, max_bytes: int) -> bytes:
    """Return a file's contents. Raises SecretError if it is unreadable, world-readable or world-writable."""
    try:
        if fault := secret_file_fault(path):
            raise SecretError(f"{path}: {fault}")
        return read_bytes(path, max_bytes)
    except OSError as error:
        raise SecretError(why_unreadable(path, error)) from error
    except TextFileError as error:
        raise SecretError(str(error)) from error


def read_secret(path: Path) -> Secret:
    """Return the secret in a file, without the newline at its end. Raises SecretError."""
    try:
        text = decode_text(read_private_file(path, _MAX_BYTES), str(path))
    except TextFileError as error:
        raise SecretError(str(error)) from error
    value = text.removesuffix("\n").removesuffix("\r")
    if not value:
        raise SecretError(f"{path} is empty")
    return Secret(path, value)


def read_token(path: Path) -> Secret:
    """Like `read_secret`, but strip surrounding whitespace, which an HTTP header can't carry."""
    return Secret(path, read_secret(path).value.strip())
