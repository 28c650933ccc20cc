"""Exit codes, and the exception that ends a command with one of them."""

import enum

import click

from highway.errors import (
    ConfigError,
    CorruptionError,
    DirectoryInUseError,
    HighwayError,
    MqttError,
    OffsetCorruptError,
    OffsetError,
    TargetNotEmptyError,
)
from highway.foundations.log_lines import printable

USE_SUDO = "run this command with sudo, or as the broker's user"


class Exit(enum.IntEnum):
    """The exit codes of all commands."""

    SUCCESS = 0
    FAILURE = 1
    USAGE = 2
    NOT_FOUND = 3
    TIME_OUT = 4
    DAMAGED = 5
    REFUSED = 6


class CommandError(click.ClickException):
    """Ends the command with a message on standard error and an exit code."""

    def __init__(self, message: str, exit_code: Exit = Exit.FAILURE) -> None:
        # Escape control characters here, because click prints the message without going through `say`.
        super().__init__("\n".join(map(printable, message.split("\n"))))
        self.exit_code = exit_code  # type: ignore[misc]  # click reads it from the instance as well as from the class


def exit_code_of(error: HighwayError) -> Exit:
    """Return the exit code for `error`."""
    match error:
        case ConfigError():
            return Exit.USAGE
        case CorruptionError() | OffsetCorruptError():
            return Exit.DAMAGED
        case OffsetError():
            return Exit.NOT_FOUND
        case MqttError() | TargetNotEmptyError() | DirectoryInUseError():
            return Exit.REFUSED
    return Exit.FAILURE
