"""Suggest the command that installs an optional feature's libraries, using the tool that installed Highway.

The command names the libraries instead of `highway[extra]`, because Highway isn't on any package index.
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
    # Pip must not change files that dpkg manages, so suggest the full Debian package, which includes all extras.
    if environment == _DEBIAN_PACKAGE:
        return "make deb && sudo apt install ./dist/highway_*.deb"
    if (environment / "pipx_metadata.json").exists():
        return shlex.join(["pipx", "inject", environment.name, *requirements])
    if find_spec("pip") is None:  # uv creates environments without pip
        return shlex.join(["uv", "pip", "install", "--python", sys.executable, *requirements])
    return shlex.join([sys.executable, "-m", "pip", "install", *requirements])
