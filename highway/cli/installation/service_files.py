"""Checks that the installed service can read its configuration's files, and suggests commands to fix permissions.

Root can read every file, so `sudo highway config check` would otherwise accept files that stop the service starting.
"""

import os
import shlex
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from highway.cli.installation.service_permissions import ServicePermissions, group_name, permissions_of
from highway.config import Settings, Source
from highway.config.files.yaml_loader import Document
from highway.config.problems import KeyPath, render_path
from highway.config.sources import load_document
from highway.errors import ConfigError
from highway.foundations.installed import Installed, installed_broker, installed_brokers, installed_with

_MAX_LINKS = 40  # Linux follows at most this many symbolic links in one path


def load_for_service(source: Source) -> Settings:
    """Load a configuration. Raises ConfigError if it is invalid, or its installed service can't read a file."""
    settings, document = load_document(source)
    broker = _broker_of(source)
    if broker is not None and (problems := _problems_of(broker, settings, document)):
        raise ConfigError(problems)
    return settings


def unreadable_files(broker: Installed, file: Path | None) -> list[str]:
    """Return an error for each configured file that the service can't read.

    If `file` is given, it is checked instead of the service's own configuration file. If the configuration can't be
    loaded, the result is empty.
    """
    try:
        settings, document = load_document(Source(file or broker.file, broker.data_dir))
    except ConfigError:
        return []
    return _problems_of(broker, settings, document)


def _problems_of(broker: Installed, settings: Settings, document: Document) -> list[str]:
    permissions = permissions_of(broker) if os.geteuid() == 0 and sys.platform == "linux" else None
    if permissions is None:
        return []
    problems = []
    for key, file in _files_of(settings, document):
        try:
            fault = _fault_of(file, permissions)
        except OSError:
            continue  # an optional file is missing, or root can't switch user ids, as in some containers
        if fault:
            # Avoid `Document.add`, which would truncate a long message and break the suggested command.
            place = f"{document.mark_of(key)}: {render_path(key)}" if key else file
            problems.append(f"{place}: {fault}")
    return problems


def _broker_of(source: Source) -> Installed | None:
    by_directory = next((one for one in installed_brokers() if one.data_dir == source.data_dir), None)
    return by_directory or (None if source.path is None else installed_with(source.path))


def _files_of(settings: Settings, document: Document) -> list[tuple[KeyPath, Path]]:
    """Return (key, path) once for each file that the configuration uses.

    The key is empty unless the file is named by a key that ends in "file" or "credentials".
    """
    keys: dict[Path, KeyPath] = {file.absolute(): () for file in settings.digests}
    # `settings.digests` lacks the files that the broker opens only when it connects, such as a sink's certificates.
    for key, name in _file_names(document.tree, ()):
        keys[(document.folder / name).absolute()] = key
    return [(key, file) for file, key in keys.items()]


def _file_names(tree: Any, key: KeyPath) -> Iterator[tuple[KeyPath, str]]:
    if isinstance(tree, dict | list):
        for part, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from _file_names(value, (*key, part))
    elif isinstance(tree, str) and tree and str(key[-1]).endswith(("file", "credentials")):
        yield key, tree


def _fault_of(file: Path, permissions: ServicePermissions) -> str:
    """Explain why the service can't read a file or list a folder, and how to fix that. Return "" if it has access."""
    real = file.resolve(strict=True)
    needs = dict.fromkeys(_folders_to(file), os.X_OK)
    needs[real] = os.R_OK | os.X_OK if real.is_dir() else os.R_OK
    if any(path.is_relative_to(mounted) for path in (file, real) for mounted in permissions.mounted):
        return ""  # root can't check a bind mount, because the service reaches it through different folders
    start = f"the service can't read {file}"
    if hidden := next((folder for folder in permissions.hidden if folder in needs), None):
        return f"{start}, because its unit hides {hidden}; {_advise_copy(file, real, permissions)}"
    denied = {path: mode for path, mode in needs.items() if not permissions.allow(path, mode)}
    if not denied:
        return ""
    commands = [command for path, mode in denied.items() for command in _repair(path, mode, permissions)]
    return f"{start} as the user {permissions.user}; run: {_script(commands, permissions)}"


def _folders_to(file: Path) -> Iterator[Path]:
    """Yield every folder that the kernel traverses to open an absolute path, including through symlinks."""
    folder, names, links = Path("/"), list(file.parts), 0
    while names and links <= _MAX_LINKS:
        yield folder
        path = folder / names.pop(0)  # a "/" part, as in an absolute link target, restarts at the root
        if path.is_symlink():
            names[:0] = path.readlink().parts
            links += 1
        else:
            folder = path.resolve()


def _repair(path: Path, mode: int, permissions: ServicePermissions) -> list[str]:
    """Return the shell commands that give the service the permissions in `mode` (os.R_OK, os.X_OK)."""
    found, name = path.stat(), shlex.quote(str(path))
    letters = ("r" if mode & os.R_OK else "") + ("x" if mode & os.X_OK else "")
    if found.st_uid == permissions.uid:
        return [f"chmod u+{letters} {name}"]
    group = group_name(found.st_gid)
    group_mode = (found.st_mode & stat.S_IRWXG) >> 3
    has_group_access = found.st_gid not in (0, permissions.gid) and group_mode & mode == mode
    is_of_other_service = group.startswith("highway") or not path.is_relative_to(installed_broker().file.parent)
    if has_group_access and is_of_other_service:
        # Join the file's group, such as ssl-cert. Changing the group would lock out the services that use it now.
        return [
            f"usermod --append --groups {shlex.quote(group)} {permissions.user}",
            f"systemctl try-restart {permissions.unit}",
        ]
    return [f"chgrp {permissions.group} {name}", f"chmod g+{letters} {name}"]


def _advise_copy(file: Path, real: Path, permissions: ServicePermissions) -> str:
    folder = installed_broker().file.parent
    if real.is_dir():
        return f"move it to {folder}"
    copy = folder / file.name
    is_link_to_it = copy.is_symlink() and copy.resolve() == real
    command = shlex.join(["install", "-m", "0640", "-g", permissions.group, str(real), str(copy)])
    if is_link_to_it:
        return f"run: {_script([shlex.join(['rm', str(copy)]), command], permissions)}"
    if os.path.lexists(copy):
        return f"copy it to {folder} under a new name, and name the copy in the configuration"
    return f"name a copy in the configuration; to make it, run: {_script([command], permissions)}"


def _script(commands: list[str], permissions: ServicePermissions) -> str:
    """Join commands into one line to paste into a shell, with sudo if the operator used sudo."""
    if not permissions.has_account:
        # Stop the service first: while it runs, useradd would see systemd's dynamic user as an existing account.
        commands = [
            f"systemctl stop {permissions.unit}",
            f"useradd --system --user-group {permissions.user}",
            *commands,
        ]
    # A restart comes last, when the service can read everything.
    ordered = sorted(dict.fromkeys(commands), key=lambda command: command.startswith("systemctl try-restart"))
    sudo = "sudo " if "SUDO_USER" in os.environ else ""
    return " && ".join(sudo + command for command in ordered)
