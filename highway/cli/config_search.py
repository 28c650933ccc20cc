"""How every command finds its configuration and its data directory. `highway.config.last_run` has the rule.

Importing pydantic takes longer than most commands, so the configuration is only read where it can change the result.
"""

from __future__ import annotations

import functools
import json
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from highway.cli.terminal import say

if TYPE_CHECKING:
    from highway.config import Source

# The same as in `highway.config`.
DEFAULT_DATA_DIR = Path("highway-data")
_LOCAL_FILE = Path("highway.yaml")
_LAST_RUN = DEFAULT_DATA_DIR / "LAST_RUN"

RULE = (
    "Without -c FILE, a command uses the configuration that the broker in this folder last ran with, or else the "
    "built-in one."
)

config_option = functools.partial(
    click.option,
    "-c",
    "--config",
    "config_file",
    type=click.Path(path_type=Path),
    help="The broker's configuration.  [default: the one that it last ran with in this folder]",
)


def _say_unused(context: click.Context, _: click.Parameter, file: str | None) -> None:
    if file is not None and not context.resilient_parsing:
        say(f"highway: -c has no effect, because `{context.command_path}` reads no configuration", err=True)


# For commands that need no configuration, so that a script can pass the same option to all.
UNUSED_OPTION = click.Option(
    ["-c", "--config"],
    metavar="PATH",
    expose_value=False,
    callback=_say_unused,
    help="Has no effect: this command reads no configuration.",
)


def find_configuration(config_file: Path | None) -> Source:
    """Return the configuration that -c names, or else the one that is in use here. Raises ConfigError."""
    from highway.config import Source, last_run  # noqa: PLC0415  slow to import

    return last_run.source_in_use(Source(config_file))


def find_data_directory(config_file: Path | None) -> Path:
    """Return the data directory of the configuration that `find_configuration` returns. Raises ConfigError."""
    may_be_elsewhere = "HIGHWAY__DATA_DIR" in os.environ or (_LOCAL_FILE.is_file() and not DEFAULT_DATA_DIR.exists())
    if config_file is None and not may_be_elsewhere:
        return DEFAULT_DATA_DIR
    from highway.config import Source, last_run  # noqa: PLC0415  slow to import

    return last_run.data_dir_in_use(Source(config_file))


def may_find_file() -> bool:
    """Return False if the configuration that is in use here is certainly the built-in one."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        return json.loads(_LAST_RUN.read_bytes())["file"] is not None
    return os.path.isfile(_LOCAL_FILE)  # noqa: PTH113  unlike that of Path, it never raises an error


def unused_file_hint(source: Source) -> str:
    """Return how to use ./highway.yaml if the built-in configuration is used in its place, or ""."""
    is_unused = source.path is None and _LOCAL_FILE.is_file()
    return f"using the built-in configuration; to use {_LOCAL_FILE}, add: -c {_LOCAL_FILE}" if is_unused else ""


def broker_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options -c and --data-dir to `command`, which gets the broker's data directory as `data_dir`."""

    @config_option()
    @click.option(
        "--data-dir",
        type=click.Path(path_type=Path),
        help="The broker's data directory.  [default: that of the configuration]",
    )
    @functools.wraps(command)
    def with_broker(*args: Any, config_file: Path | None, data_dir: Path | None, **options: Any) -> Any:
        return command(*args, data_dir=data_dir or find_data_directory(config_file), **options)

    return with_broker
