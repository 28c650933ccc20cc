"""What many commands share: checks of arguments, finding a running broker, and requests to its admin socket."""

from __future__ import annotations

import functools
import json
import os
import socket
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

import click

from highway.cli.exits import CommandError, Exit
from highway.clock import SystemClock
from highway.errors import ConfigError, MqttError
from highway.mqtt.topics import validate_topic_filter, validate_topic_name
from highway.process import socket_address

if TYPE_CHECKING:
    from highway.broker.extensions.replay_requests import From

# The same as in `highway.server.http`. Importing that would load the whole broker.
ADMIN_SOCKET = "admin.sock"
DEFAULT_DATA_DIR = Path("highway-data")
ANSWER_TIMEOUT_S = 30.0
_NAMES_SHOWN = 10
_WHERE = "name its configuration with -c FILE, or its data directory with --data-dir"

_EXITS = {400: Exit.NOT_FOUND, 403: Exit.REFUSED, 404: Exit.NOT_FOUND, 409: Exit.REFUSED}

config_option = functools.partial(click.option, "-c", "--config", "config_file", type=click.Path(path_type=Path))


def broker_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options -c and --data-dir to `command`, which gets the broker's data directory as `data_dir`."""

    @config_option(help="The broker's configuration.")
    @click.option(
        "--data-dir", type=click.Path(path_type=Path), help="The broker's data directory.  [default: ./highway-data]"
    )
    @functools.wraps(command)
    def with_broker(*args: Any, config_file: Path | None, data_dir: Path | None, **options: Any) -> Any:
        return command(*args, data_dir=_find(config_file, data_dir), **options)

    return with_broker


def parse_position(text: str, option: str) -> From:
    """Return the position in a log that the value of `option` means. Raises BadParameter if it is invalid."""
    from highway.broker.extensions.replay_requests import parse_from  # noqa: PLC0415  slow to import

    try:
        return parse_from(text.encode(), SystemClock().now_ms())
    except (MqttError, UnicodeEncodeError) as error:
        raise click.BadParameter(getattr(error, "detail", str(error)), param_hint=option) from error


def check_topic_name(text: str) -> None:
    """Raise UsageError unless `text` is a valid topic name."""
    check_topic_filter(text, validate_topic_name)


def check_topic_filter(text: str, validate: Callable[[bytes], None] = validate_topic_filter) -> None:
    """Raise UsageError unless `text` is a valid topic filter."""
    try:
        validate(text.encode())
    except (MqttError, UnicodeEncodeError) as error:
        raise click.UsageError(f"invalid topic {text!r}: {error}") from error


def in_path(name: str) -> str:
    """Return a name as a part of the path that `ask` takes. Raises UsageError if it is empty."""
    if not name:
        raise click.UsageError("the name is empty")
    return quote(name, safe="")


def _find(config_file: Path | None, data_dir: Path | None) -> Path:
    if data_dir is not None:
        return data_dir
    if config_file is None and "HIGHWAY__DATA_DIR" not in os.environ:
        return DEFAULT_DATA_DIR
    from highway.config.loading import Source, find_data_dir  # noqa: PLC0415  importing pydantic takes longer than the request

    return find_data_dir(Source(config_file))


def ask(data_dir: Path, method: str, path: str, **query: str | None) -> Any:
    """Send a request to the broker on `data_dir`, without the parameters that are None. Return the JSON answer, a list for JSON Lines, None without a body.

    Raises CommandError with exit code 1 if no broker runs there, 3 if something doesn't exist, and 6 if the broker or
    the socket refuses. Raises ConfigError if the broker's configuration is invalid.
    """
    parameters = urlencode({name: value for name, value in query.items() if value is not None})
    status, body = _request(data_dir, method, f"/api/v1/{path}?{parameters}")
    if status < 400:
        return body
    if not isinstance(body, dict):
        raise CommandError(str(body))
    if "problems" in body:
        raise ConfigError(body["problems"])
    raise CommandError(_sentence(body), _EXITS.get(status, Exit.FAILURE))


def _sentence(problem: dict[str, Any]) -> str:
    """Return the text of a problem detail, with the names of existing logs if the log doesn't exist."""
    detail, logs = str(problem.get("detail", problem)), problem.get("logs")
    if not logs:
        return detail
    more = f" and {len(logs) - _NAMES_SHOWN:,} more" if len(logs) > _NAMES_SHOWN else ""
    return f"{detail}; existing logs: {', '.join(logs[:_NAMES_SHOWN])}{more}"


def _request(data_dir: Path, method: str, url: str) -> tuple[int, Any]:
    """Return the status and the body of the answer. Raises CommandError if the connection fails."""
    connection = HTTPConnection("localhost")
    try:
        with socket_address(data_dir / ADMIN_SOCKET) as address, closing(connection):
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(ANSWER_TIMEOUT_S)
            connection.sock.connect(address)
            connection.request(method, url)
            response = connection.getresponse()
            body = response.read()
    except PermissionError as error:
        why = f"can't open {data_dir / ADMIN_SOCKET}: {error.strerror}; run this command as the broker's user"
        raise CommandError(why, Exit.REFUSED) from error
    except (FileNotFoundError, NotADirectoryError, ConnectionRefusedError) as error:
        missing = "" if data_dir.is_dir() else f": {error.strerror}"
        raise CommandError(f"no broker runs on {data_dir}{missing}; {_WHERE}") from error
    except TimeoutError as error:
        raise CommandError(f"no answer from the broker within {ANSWER_TIMEOUT_S:g} s", Exit.TIME_OUT) from error
    except (OSError, HTTPException) as error:
        raise CommandError(f"lost the connection to the broker on {data_dir}: {error}") from error
    if response.getheader("Content-Type", "").startswith("application/jsonl"):
        return response.status, [json.loads(line) for line in body.splitlines()]
    return response.status, json.loads(body) if body else None
