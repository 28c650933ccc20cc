"""The entry point of the image: create the HTTP tokens, guard a switch from mosquitto, and run `highway`."""

# ruff: noqa: PLC0415  loading Highway takes a second, and only a container with mosquitto's volumes needs it here

import argparse
import filecmp
import os
import secrets
import sys
from pathlib import Path

VOLUME = Path("/var/lib/highway")
BUILT_IN_FILE = Path(__file__).with_name("highway.yaml")  # a copy that the user's mounts don't replace
MOSQUITTO = Path("/mosquitto")
# These commands need an empty target directory, which may be the volume.
FILLING_COMMANDS = (["import", "mosquitto"], ["backup", "restore"])

RECIPE = """\
highway: /mosquitto/config is mounted, but the image's built-in configuration ignores it, and admits every client.
To keep mosquitto's users, sessions and messages, set these keys of the Compose service:

    user: "1883:1883" # the owner of mosquitto's files
    command: serve -c /mosquitto/data/highway/highway.yaml
    environment:
      HIGHWAY__DATA_DIR: /mosquitto/data/highway/highway-data

Remove its `entrypoint` and `healthcheck`, and keep its volumes. If the service is named mosquitto, then run:

    docker compose stop mosquitto
    docker compose run --rm mosquitto import mosquitto /mosquitto/config/mosquitto.conf --to /mosquitto/data/highway
    docker compose up -d

See "With Docker Compose" in docs/from-mosquitto.md.
"""


def create_tokens(folder: Path) -> None:
    """Create the missing tokens of the HTTP API, if `folder` exists and is writable."""
    if not os.access(folder, os.W_OK):
        return
    for file in folder / "http-token", folder / "http-read-token":
        try:
            if not file.exists() or not file.stat().st_size:
                file.touch(mode=0o600)
                file.write_text(f"{secrets.token_hex(24)}\n")
        except OSError as error:  # go on, because the configuration may not use this token
            print(f"highway: can't create {file}: {error.strerror}", file=sys.stderr)


def has_mosquitto_configuration() -> bool:
    try:
        (MOSQUITTO / "config").lstat()
    except PermissionError:  # the whole folder is mounted, and only mosquitto's user may enter it
        return True
    except OSError:
        return False
    return True


def is_built_in_and_open(options: argparse.Namespace) -> bool:
    """Return whether `serve` uses the built-in file, and no variable, flag or file in conf.d closes the broker."""
    from highway.config import Source
    from highway.errors import ConfigError

    if not filecmp.cmp(options.config, BUILT_IN_FILE, shallow=False):
        return False
    try:
        settings = Source(options.config, listen=options.listen).load()
    except ConfigError:  # mosquitto's user can't create the file's tokens, and needs the recipe too
        return True
    listeners = settings.file.listeners
    return any(listeners[name].is_open and settings.auth.at(name).anonymous for name in listeners)


def refuse_to_open_a_closed_broker(data_dir: Path) -> None:
    """Exit, unless mosquitto admitted everyone, or Highway already serves this site without an import."""
    from highway.config.last_run import read_last_run
    from highway.importing.mosquitto.translation import admits_everyone

    last_run = read_last_run(data_dir)
    is_new = last_run is None and not (data_dir / "FORMAT").exists()
    is_imported = last_run is not None and last_run.file is not None and last_run.file.is_relative_to(MOSQUITTO)
    conf = MOSQUITTO / "config" / "mosquitto.conf"
    if (is_new or is_imported) and not admits_everyone(conf):
        sys.exit(f"highway: not starting, because {conf} restricts clients or can't be read")


def refuse_to_miss_the_import(config: Path, data_dir: Path) -> None:
    """Exit if HIGHWAY__DATA_DIR is mistyped, which would start a healthy broker without the imported messages."""
    imported = config.with_name("highway-data")
    if config.is_relative_to(MOSQUITTO) and imported.exists() and not (data_dir / "FORMAT").exists():
        sys.exit(f"highway: not starting, because {data_dir} has no data; set HIGHWAY__DATA_DIR to {imported}")


def prepare_to_serve(options: argparse.Namespace) -> None:
    variable = os.environ.get("HIGHWAY__DATA_DIR")
    if variable:
        create_tokens(Path(variable))
    data_dir = Path(options.data_dir or variable or VOLUME)
    # `serve` itself reports a file that it can't read.
    if has_mosquitto_configuration() and options.config and os.access(options.config, os.R_OK):
        if is_built_in_and_open(options):
            print(RECIPE, file=sys.stderr, flush=True)
            refuse_to_open_a_closed_broker(data_dir)
        elif variable and not options.data_dir:
            refuse_to_miss_the_import(options.config, data_dir)


def main(arguments: list[str]) -> None:
    # The values are optional here, so that `highway` reports all usage errors.
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("-c", "--config", nargs="?", type=Path)
    parser.add_argument("--data-dir", nargs="?")
    parser.add_argument("--listen", nargs="?")
    options, command = parser.parse_known_args(arguments)
    if command[:2] not in FILLING_COMMANDS:
        create_tokens(VOLUME)
    if command[:1] == ["serve"]:
        prepare_to_serve(options)
    os.execvp("highway", ["highway", *arguments])  # noqa: S606, S607  the image sets PATH


if __name__ == "__main__":
    main(sys.argv[1:])
