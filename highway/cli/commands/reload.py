"""`highway reload`: reload the configuration of the running broker."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from highway.cli.clients.admin_socket import ask, listed
from highway.cli.console.output import json_option, print_object, remark
from highway.cli.installation.config_search import broker_options, warn_of_other_file
from highway.errors import ConfigError
from highway.foundations.installed import installed_brokers
lazy from highway.cli.installation.service_files import unreadable_files


@click.command()
@click.option(
    "--allow-trim",
    is_flag=True,
    help="Allow changes that delete stored messages, skip a backlog, or lower the durability of SAFE topics.",
)
@click.option(
    "--rename",
    nargs=2,
    multiple=True,
    metavar="OLD NEW",
    help="Give the backlog of a removed bridge, sink or named group to one that the file has.",
)
@broker_options
@json_option
def reload(data_dir: Path, rename: tuple[tuple[str, str], ...], *, allow_trim: bool) -> None:
    """Reload the configuration files of the running broker atomically.

    The broker reads the files that it was started with, regardless of -c. If the files have errors, nothing changes.
    The command lists changed settings that need a restart. A client is disconnected only if its listener was removed or
    its login is no longer valid. `highway config diff` prints the changes without making them. `systemctl reload` runs
    this command. SIGHUP also triggers a reload, but reports the result only in the broker's log.

    The broker refuses changes that delete stored messages, such as a shorter retention, or that skip the backlog of a
    bridge, sink, named group or mailbox. It also refuses to move topics from a SAFE log to a less durable log. The
    refusal names the command that completes the edit. --allow-trim also applies all edits that a start has put on hold,
    and in a cluster it removes the named groups that this node's file lacks. --rename takes a group's full name, such
    as '$share/workers/jobs/#'.
    """
    with explaining_permissions(data_dir):
        names = "\n".join(name for pair in rename for name in pair) or None
        plan = ask(data_dir, "POST", "reload", allow_trim="true" if allow_trim else "false", rename=names)
    warn_of_other_file(data_dir)
    print_plan(plan, nothing="nothing has changed")
    if plan["needs_restart"]:
        remark(f"the new configuration is in force, except for what needs a restart: {listed(plan['needs_restart'])}")
    elif plan["changes"]:
        remark("the new configuration is in force")


@contextmanager
def explaining_permissions(data_dir: Path, file: Path | None = None) -> Iterator[None]:
    """Add advice on file permissions if an installed broker rejects its configuration or `file`.

    The broker can't inspect folders that it may not enter, so only root can work out the commands that fix them.
    """
    try:
        yield
    except ConfigError as error:
        real = os.path.realpath(data_dir)
        broker = next((one for one in installed_brokers() if os.path.realpath(one.data_dir) == real), None)
        if broker is not None and os.geteuid() == 0:
            if problems := unreadable_files(broker, file):
                raise ConfigError(problems) from error
        elif broker is not None and any("can't be read" in problem for problem in error.problems):
            # `systemctl reload` runs this command as the broker's user.
            remark(f"highway: to see how to repair the files, run: sudo highway config check {file or broker.file}")
        raise


def print_plan(plan: dict[str, Any], *, nothing: str) -> None:
    """Print one line per change to standard output, and the warnings to standard error."""
    for warning in plan["warnings"]:
        remark(f"warning: {warning}")
    print_object(plan, [f"{change['key']}: {change['change']}" for change in plan["changes"]])
    if not plan["changes"]:
        remark(nothing)
