"""Compile the C module. `make speedups` runs this file, and hatch_build.py calls it for a wheel.

The module is optional, so a failed build only prints a warning.
"""

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from highway.speedups import FOLDER, file_name, load, obstacle

_FLAGS = ("-std=c11", "-O2", "-Wall", "-Wextra", "-fPIC", "-fvisibility=hidden")
# Don't link against libpython. The interpreter provides those symbols when it loads the module.
_LINKING = ("-bundle", "-undefined", "dynamic_lookup") if sys.platform == "darwin" else ("-shared",)


class BuildError(Exception):
    """The module can't be compiled on this machine."""


def _compiler() -> list[str]:
    return shlex.split(os.environ.get("CC", "")) or ["cc"]


def missing_tool() -> str:
    """Return what this machine lacks to compile the module, or "" if it has everything."""
    program, headers = _compiler()[0], sysconfig.get_path("include")
    if shutil.which(program) is None:
        return f"the C compiler '{program}' is missing (Debian and Ubuntu: apt install gcc python3-dev)"
    if not Path(headers, "Python.h").exists():
        return f"{headers}/Python.h is missing (Debian and Ubuntu: apt install python3-dev)"
    return ""


def compile_module(target: Path, more_flags: Sequence[str] = ()) -> None:
    """Compile the module into the file `target`, with `CC` and `CFLAGS` of the environment. Raises BuildError."""
    if missing := missing_tool():
        raise BuildError(missing)
    compiler, headers = _compiler(), sysconfig.get_path("include")
    flags = [*_FLAGS, *_LINKING, f"-I{headers}", *shlex.split(os.environ.get("CFLAGS", "")), *more_flags]
    command = [*compiler, *flags, *map(str, sorted(FOLDER.glob("*.c"))), "-o", str(target)]
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)  # noqa: S603  the user's compiler
    if done.returncode != 0:
        raise BuildError(f"{compiler[0]} has failed:\n{done.stderr}")


def build(folder: Path) -> Path | None:
    """Return the compiled module in `folder`, which is built if necessary. Return None if that isn't possible."""
    if obstacle():
        return None
    target = folder / file_name()
    with suppress(ImportError):  # build the module below if it is missing, or was built for another machine
        load(target)
        return target
    try:
        # Build in a temporary directory and then rename, so that a starting broker never loads a partly written file.
        with tempfile.TemporaryDirectory(dir=folder) as temporary:
            built = Path(temporary, target.name)
            compile_module(built)
            load(built)  # check that the module loads here, because `CC` might be a cross compiler
            for outdated in folder.glob("compiled-*.so"):
                outdated.unlink(missing_ok=True)
            built.replace(target)
    except (BuildError, ImportError, OSError) as error:
        sys.stderr.write(f"Highway will be slower, because it can't build its C module: {error}\n")
        return None
    return target


if __name__ == "__main__":
    build(FOLDER)
