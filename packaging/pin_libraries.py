"""Write the newest versions that pyproject.toml allows to constraints.txt. `make constraints` runs this file.

uv resolves them, because pip can't do that for all CPU architectures at once.
"""

import subprocess
import sys
import tomllib
from pathlib import Path

FOLDER = Path(__file__).parent
HEADER = "# The libraries of the Debian package and the image. `make constraints` writes this file.\n"


def main() -> None:
    """Resolve the libraries of all extras together. If that fails, the file stays as it is."""
    project = tomllib.loads((FOLDER.parent / "pyproject.toml").read_text("utf-8"))["project"]
    # The upper bounds for Intel Macs would hold back the versions for Linux too.
    requirements = [one for one in project["dependencies"] if "sys_platform == 'darwin'" not in one]
    for extra, libraries in project["optional-dependencies"].items():
        if not extra.startswith("test"):
            requirements += libraries

    python = project["requires-python"].removeprefix(">=")
    options = ["--universal", f"--python-version={python}", "--refresh", "--no-header", "--no-annotate"]
    command = [sys.executable, "-m", "uv", "pip", "compile", *options, "-"]
    pins = subprocess.check_output(command, input="\n".join(requirements), text=True)  # noqa: S603  a fixed command
    (FOLDER / "constraints.txt").write_text(HEADER + pins, "utf-8")


if __name__ == "__main__":
    main()
