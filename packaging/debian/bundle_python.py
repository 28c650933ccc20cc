"""Copy the Python that runs this file into a virtual environment, which then needs no other Python.

Prints what it has copied, with the licences, for the file `copyright` of the package. conda-forge's Python has its C
libraries as files in `lib`, and uv's has them linked into the program. Neither installs their licences, so these come from the
system's packages of the same libraries.
"""

import os
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

SOURCE = Path(sys.base_prefix).resolve()
INSTALLED = Path("/usr/lib/highway")
LEFT_OUT = shutil.ignore_patterns(
    *(
        "site-packages",
        "__pycache__",
        "config-3*",
        "ensurepip",
        "venv",
        "pydoc_data",
        "test",
        "_test*",
        "_ctypes_test*",
    ),
    *(
        "xx*",
        "_xx*",
        "idlelib",
        "tkinter",
        "_tkinter*",
        "turtle*",
        "curses",
        "_curses*",
        "readline*",
        "_dbm*",
        "_gdbm*",
    ),
)

DOCS = Path("/usr/share/doc")
# Project -> (its licence file, the names of its libraries). Each package in DOCS must be in `Build-Depends`.
PROJECTS = {
    "bzip2": (DOCS / "libbz2-1.0/copyright", {"bz2"}),
    "Expat": (DOCS / "libexpat1/copyright", {"expat"}),
    "GCC-runtime": (DOCS / "libgcc-s1/copyright", {"atomic", "gcc_s", "stdc++"}),
    "ICU": (DOCS / "icu-devtools/copyright", {"icudata", "icui18n", "icuuc"}),
    "libedit": (DOCS / "libedit2/copyright", {"edit"}),
    "libffi": (DOCS / "libffi8/copyright", {"ffi"}),
    "liblzma": (DOCS / "liblzma5/copyright", {"lzma"}),
    "libuuid": (DOCS / "libuuid1/copyright", {"uuid"}),
    "mpdecimal": (Path(__file__).with_name("copyright.mpdecimal"), {"mpdec"}),  # Debian 12 has no package of it
    "ncurses": (DOCS / "libtinfo6/copyright", {"ncursesw", "panelw", "tinfo", "tinfow"}),
    "OpenSSL": (DOCS / "openssl/copyright", {"crypto", "ssl"}),
    "SQLite": (DOCS / "libsqlite3-0/copyright", {"sqlite3"}),
    "zlib": (DOCS / "zlib1g/copyright", {"z"}),
    "Zstandard": (DOCS / "libzstd1/copyright", {"zstd"}),
}
GLIBC = {"c", "dl", "m", "pthread", "rt", "util"}


def name_of(library: str) -> str:
    """Return `ssl` for `libssl.so.3` or `libssl.a`."""
    return library.removeprefix("lib").partition(".")[0]


def shared_libraries(programs: list[Path]) -> set[Path]:
    """Return the files of all libraries that the programs load."""
    listing = subprocess.check_output(["/usr/bin/ldd", *programs], text=True)  # noqa: S603  a fixed command
    return {Path(os.path.normpath(path)) for path in re.findall(r"=> (/.+) \(0x", listing)}


def own(libraries: set[Path]) -> set[Path]:
    """Return the libraries that came with this Python. The package depends on the system's packages for the others."""
    return {path for path in libraries if path.parent == SOURCE / "lib"}


def static_libraries(extensions: list[Path], shared: set[Path]) -> set[str]:
    """Return the names of the libraries that Python and its extensions were linked with, but don't load."""
    variables = ["LIBS", "MODLIBS", *(f"MODULE_{path.name.partition('.')[0].upper()}_LDFLAGS" for path in extensions)]
    flags = " ".join(sysconfig.get_config_var(name) or "" for name in variables).split()
    linked = {name_of(flag.removeprefix("-l").removeprefix(":")) for flag in flags if flag.startswith("-l")}
    return linked - GLIBC - {name_of(path.name) for path in shared}


def copy_licences(libraries: set[str], target: Path) -> list[str]:
    """Copy the licences of the named libraries to `target/licences`, and return their projects. Exits if one is missing."""
    projects = {project: file for project, (file, names) in PROJECTS.items() if names & libraries and file.exists()}
    if unlicensed := libraries.difference(*(PROJECTS[project][1] for project in projects)):
        names = ", ".join(f"lib{name}" for name in sorted(unlicensed))
        sys.exit(f"{SOURCE} contains {names}, with no licence file; use another Python, or add it to bundle_python.py")
    (target / "licences").mkdir()
    for project, file in projects.items():
        shutil.copyfile(file, target / "licences" / project)
    return list(projects)


def strip(program: Path) -> None:
    """Remove debugging information. uv's Python has none, and GNU strip can damage its rearranged program."""
    if b".debug_info" in subprocess.check_output(["/usr/bin/readelf", "--sections", "--wide", program]):  # noqa: S603
        subprocess.run(["/usr/bin/strip", "--strip-unneeded", program], check=True)  # noqa: S603  a fixed command


def bundle(target: Path) -> str:
    """Replace the environment's links to this Python with a copy of it, and return the text for `copyright`."""
    program = Path(sys.executable).resolve()
    modules = Path(sysconfig.get_path("stdlib")).resolve()
    copied_modules = target / "lib" / modules.name
    shutil.rmtree(target / "bin")
    (target / "bin").mkdir()
    shutil.copytree(modules, copied_modules, ignore=LEFT_OUT, dirs_exist_ok=True)
    extensions = list(copied_modules.glob("lib-dynload/*.so"))
    shared = shared_libraries([program, *(modules / "lib-dynload" / path.name for path in extensions)])
    copies = [
        Path(shutil.copy(program, target / "bin" / "python")),
        *(Path(shutil.copy(path, target / "lib")) for path in own(shared)),
        *extensions,
    ]
    for copy in copies:
        strip(copy)
    if own(shared_libraries(copies)):
        sys.exit(f"{program} works only with the libraries in {SOURCE}; use the Python of uv or conda-forge")
    # Without `home`, Python finds its modules beside itself. The file still keeps out the libraries in ~/.local.
    (target / "pyvenv.cfg").write_text("include-system-site-packages = false\n")

    libraries = {name_of(path.name) for path in own(shared)} | static_libraries(extensions, shared)
    projects = copy_licences(libraries - {"python3"}, target)  # libpython3.15.so is part of Python
    python = f"\nPython {platform.python_version()} (PSF-2.0)\n  {INSTALLED}/lib/{modules.name}/LICENSE.txt\n"
    return python + "".join(f"\n{name}, as part of Python\n  {INSTALLED}/licences/{name}\n" for name in projects)


if __name__ == "__main__":
    sys.stdout.write(bundle(Path(sys.argv[1])))
