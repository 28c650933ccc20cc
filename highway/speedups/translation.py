"""Translate Python files to C with mypyc, and compile them into one library in the folder `built`.

`compiler.py` runs this file in a copy of the source: with `translate FILE...`, and then with `compile JOBS`. So mypyc
has freed its memory when the C compiler starts.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

PLAN = Path("library.json")  # the arguments of the library's `Extension`

# Only mypy's errors about the compiled modules count. Libraries have the type `Any`, whether they are installed or not,
# so every machine generates the same code. Through `highway.embedding`, mypy would read the whole server.
MYPY_SETTINGS = """
[mypy]
follow_imports = silent
no_site_packages = True
ignore_missing_imports = True
cache_dir = /dev/null
[mypy-highway.embedding]
follow_imports = skip
"""
C_OPTIONS = [
    "-Wno-error",  # a new compiler has new warnings
    "-fvisibility=hidden",  # calls within the library are direct, and loading it looks up fewer symbols
]


def translate(files: list[str]) -> None:
    """Write the C files, and `PLAN`."""
    from mypyc.build import mypycify  # noqa: PLC0415  only this step needs the memory

    Path("mypy.ini").write_text(MYPY_SETTINGS, "utf-8")
    arguments = ["--config-file=mypy.ini", *files]
    # With a C file for each module, the C compiler needs a fraction of the memory, and can use several cores.
    library, *_ = mypycify(arguments, group_name="highway", multi_file=True, opt_level="1", debug_level="0")
    plan = {
        "name": library.name,
        "sources": library.sources,
        "include_dirs": library.include_dirs,
        "extra_compile_args": [*library.extra_compile_args, *C_OPTIONS],
    }
    PLAN.write_text(json.dumps(plan), "utf-8")


def compile_library(jobs: int) -> None:
    """Compile and link the files of `PLAN`."""

    class InParallel(build_ext):  # type: ignore[misc]
        """setuptools itself compiles the files of one library one after the other."""

        def build_extension(self, extension: Any) -> None:
            options = {"include_dirs": extension.include_dirs, "extra_postargs": extension.extra_compile_args}
            with ThreadPoolExecutor(jobs) as threads:
                compiled = threads.map(lambda source: self.compiler.compile([source], **options), extension.sources)
                extension.extra_objects = [path for (path,) in compiled]
            extension.sources = []
            super().build_extension(extension)

    library = Extension(**json.loads(PLAN.read_text("utf-8")))
    command = ["--quiet", "build_ext", "--force", "--build-lib=built"]
    setup(ext_modules=[library], packages=[], cmdclass={"build_ext": InParallel}, script_args=command)


if __name__ == "__main__":
    if sys.argv[1] == "translate":
        translate(sys.argv[2:])
    else:
        compile_library(int(sys.argv[2]))
