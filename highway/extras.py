"""Tells how to install the library of an optional feature, in the way that Highway itself was installed.

The advice names the library and not Highway's extra, because no package index has Highway.
"""

import shlex
import sys
from importlib.util import find_spec
from pathlib import Path

# Extra -> its requirements in pyproject.toml, separated by spaces.
REQUIREMENTS = {
    "jetstream": "nats-py>=2.17,<2.18",
    "notify": "apprise>=2.4,<2.5",
    "parquet": "pyarrow>=18",
    "postgresql": "asyncpg>=0.30",
    "query": "duckdb>=2 pyarrow>=18",
    "sparkplug": "protobuf>=5.29",
}

_DEBIAN_PACKAGE = Path("/usr/lib/highway")


def install_command(extra: str) -> str:
    """Return the shell command that adds the library of an extra to the environment of this process."""
    environment = Path(sys.prefix)
    requirements = REQUIREMENTS[extra].split()
    if environment == _DEBIAN_PACKAGE:  # dpkg owns its files, and the full package has all extras
        return "make deb && sudo apt install ./dist/highway_*.deb"
    if (environment / "pipx_metadata.json").exists():
        return shlex.join(["pipx", "inject", environment.name, *requirements])
    if find_spec("pip") is None:  # uv creates environments without it
        return shlex.join(["uv", "pip", "install", "--python", sys.executable, *requirements])
    return shlex.join([sys.executable, "-m", "pip", "install", *requirements])
