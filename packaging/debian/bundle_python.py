"""Copy the Python that runs this file into a virtual environment, which then needs no other Python."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

SOURCE = Path(sys.base_prefix).resolve()
LEFT_OUT = shutil.ignore_patterns(
    *("site-packages", "__pycache__", "config-3*", "ensurepip", "venv", "pydoc_data", "test", "_test*", "xx*"),
    *("idlelib", "tkinter", "_tkinter*", "turtle*", "curses", "_curses*", "readline*", "_dbm*", "_gdbm*"),
)


def own_libraries(programs: list[Path]) -> set[Path]:
    """Return the C libraries that came with this Python. The package depends on the system's packages for the others."""
    listing = subprocess.check_output(["/usr/bin/ldd", *programs], text=True)  # noqa: S603  a fixed command
    paths = {Path(os.path.normpath(path)) for path in re.findall(r"=> (/.+) \(0x", listing)}
    return {path for path in paths if path.parent == SOURCE / "lib"}


def bundle(target: Path) -> None:
    """Replace the environment's links to this Python with a copy of it."""
    program = Path(sys.executable).resolve()
    modules = Path(sysconfig.get_path("stdlib")).resolve()
    copied_modules = target / "lib" / modules.name
    shutil.rmtree(target / "bin")
    (target / "bin").mkdir()
    shutil.copytree(modules, copied_modules, ignore=LEFT_OUT, dirs_exist_ok=True)
    extensions = list(copied_modules.glob("lib-dynload/*.so"))
    libraries = own_libraries([program, *(modules / "lib-dynload" / path.name for path in extensions)])
    copies = [
        shutil.copy(program, target / "bin" / "python"),
        *(shutil.copy(path, target / "lib") for path in libraries),
    ]
    subprocess.run(["/usr/bin/strip", "--strip-unneeded", *copies, *extensions], check=True)  # noqa: S603
    # Without `home`, Python finds its modules beside itself. The file still keeps out the libraries in ~/.local.
    (target / "pyvenv.cfg").write_text("include-system-site-packages = false\n")


if __name__ == "__main__":
    bundle(Path(sys.argv[1]))
