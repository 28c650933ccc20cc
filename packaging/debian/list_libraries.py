"""Print the libraries of this environment with their licences, for the file `copyright` of the package."""

import re
import sys
import sysconfig
from importlib.metadata import Distribution, distributions

FOLDER = sysconfig.get_path("purelib", vars={"base": "/usr/lib/highway"})
LICENCE_FILE = re.compile(r"(^|/)(licen[cs]e|copying|notice)", re.IGNORECASE)


def describe(library: Distribution) -> str:
    """Return the name, the version, the licence and the licence files of a library. Exits if it has no such file."""
    files = [f"  {FOLDER}/{path}" for path in library.files or () if LICENCE_FILE.search(str(path))]
    if not files:
        sys.exit(f"{library.name} {library.version} has no licence file, so the package must not contain it")
    licence = library.metadata.get("License-Expression")
    heading = f"{library.name} {library.version}" + (f" ({licence})" if licence else "")
    return "\n".join([heading, *files])


if __name__ == "__main__":
    for found in sorted(distributions(), key=lambda library: library.name.lower()):
        sys.stdout.write(f"\n{describe(found)}\n")
