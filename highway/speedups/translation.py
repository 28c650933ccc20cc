"""Translate Python files to C with mypyc, and compile them into one library in the folder `built`.

`compiler.py` runs this file in a copy of the source, as `translation.py JOBS FILE...`.
"""

import sys
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from setuptools import setup
from setuptools.command.build_ext import build_ext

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


def translate(files: list[str]) -> Any:
    """Write the C files, and return setuptools' description of the library."""
    from mypyc.build import mypycify  # noqa: PLC0415  only the process that translates needs the memory

    Path("mypy.ini").write_text(MYPY_SETTINGS, "utf-8")
    arguments = ["--config-file=mypy.ini", *files]
    # With a C file for each module, the C compiler needs a fraction of the memory, and can use several cores.
    library, *_ = mypycify(arguments, group_name="highway", multi_file=True, opt_level="1", debug_level="0")
    library.extra_compile_args = [*library.extra_compile_args, *C_OPTIONS]
    return library


def main(jobs: int, files: list[str]) -> None:
    """Build the library. mypyc has its own process, which frees its memory before the C compiler starts."""
    with ProcessPoolExecutor(1) as process:
        library = process.submit(translate, files).result()

    class InParallel(build_ext):  # type: ignore[misc]
        """setuptools itself compiles the files of one library one after the other."""

        def build_extension(self, extension: Any) -> None:
            options = {"include_dirs": extension.include_dirs, "extra_postargs": extension.extra_compile_args}
            with ThreadPoolExecutor(jobs) as threads:
                compiled = threads.map(lambda source: self.compiler.compile([source], **options), extension.sources)
                extension.extra_objects = [path for (path,) in compiled]
            extension.sources = []
            super().build_extension(extension)

    command = ["--quiet", "build_ext", "--force", "--build-lib=built"]
    setup(ext_modules=[library], packages=[], cmdclass={"build_ext": InParallel}, script_args=command)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
