"""Where the systemd units and the container image keep the files of a broker."""

import os
from pathlib import Path
from typing import NamedTuple

# This environment variable names a directory to use instead of `/`, so that tests never find a broker that is really
# installed on the machine.
ROOT = "HIGHWAY_INSTALL_ROOT"

BACKUP_TIMER = "highway-backup.timer"
# A file in the data directory with the path of the latest scheduled backup. The broker needs this file, because its
# systemd sandbox can't see the backups themselves.
LAST_BACKUP = "LAST_BACKUP"


class Installed(NamedTuple):
    """The configuration file and data directory of an installed broker.

    The systemd units pass `data_dir` on the command line, so the configuration file may omit it.
    """

    file: Path
    data_dir: Path

    @property
    def instance(self) -> str:
        """The NAME of highway@NAME.service, or "" for highway.service."""
        return self.data_dir.name.partition("-")[2]

    @property
    def unit(self) -> str:
        return f"highway@{self.instance}.service" if self.instance else "highway.service"

    def exists(self) -> bool:
        """Return whether the data directory exists.

        Symlinks aren't followed, because with systemd's `DynamicUser` the path is a symlink that only root can follow.
        """
        return os.path.lexists(self.data_dir)


def install_root() -> Path:
    """Return `/`, unless `HIGHWAY_INSTALL_ROOT` overrides it."""
    return Path(os.environ.get(ROOT) or "/")


def enabled_since(timer: str) -> float | None:
    """Return the Unix time at which a systemd timer was enabled, or None if it is disabled or masked."""
    units = install_root() / "etc/systemd/system"
    try:
        link = (units / "timers.target.wants" / timer).lstat()
    except OSError:
        return None
    return None if os.path.realpath(units / timer) == os.devnull else link.st_mtime


def installed_broker(name: str = "highway") -> Installed:
    """Return the paths that highway@NAME.service uses; by default, those of highway.service and the container image."""
    root = install_root()
    folder = "highway" if name == "highway" else f"highway-{name}"
    return Installed(root / "etc/highway" / f"{name}.yaml", root / "var/lib" / folder)


def installed_with(file: Path) -> Installed | None:
    """Return the broker whose unit would read `file`, or None if no unit would."""
    real = Path(os.path.realpath(file))
    # Try several unit names, because `file` or the unit's configuration file may be a symlink to a file with another
    # name.
    candidates = installed_broker(file.stem), installed_broker(real.stem), installed_broker()
    return next((one for one in candidates if Path(os.path.realpath(one.file)) == real), None)


def installed_brokers() -> list[Installed]:
    """Return the installed brokers that have a data directory, starting with highway.service."""
    usual = installed_broker()
    instances = [installed_broker(file.stem) for file in sorted(usual.file.parent.glob("*.yaml"))]
    return [one for one in dict.fromkeys([usual, *instances]) if one.exists()]
