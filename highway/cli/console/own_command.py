"""Writes `highway` commands for the user to paste, even if Highway isn't in the PATH, as after `make demo`."""

import shlex
import shutil
import sys
from pathlib import Path


def own_command(*arguments: str) -> str:
    """Return the shell command that runs this installation of Highway with `arguments`, in any folder."""
    return shlex.join([*_program(), *arguments])


def _program() -> list[str]:
    started = Path(sys.argv[0])
    if started.name != "highway":
        return [sys.executable, "-m", "highway"]
    found = shutil.which("highway")
    is_in_path = found is not None and Path(found).resolve() == started.resolve()
    return ["highway" if is_in_path else str(started.absolute())]
