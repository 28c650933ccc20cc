"""Where the systemd units and the container image keep the files of a broker."""

import os
from pathlib import Path
from typing import NamedTuple

# An environment variable with a folder that stands for `/`, so that tests never find the broker of their machine.
ROOT = "HIGHWAY_INSTALL_ROOT"

BACKUP_TIMER = "highway-backup.timer"
# A file in the data directory, which each backup of the timer replaces. The broker's unit hides the backups from it.
LAST_BACKUP = "LAST_BACKUP"


class Installed(NamedTuple):
    """The files of one broker. The units pass `data_dir` as an option, so the file need not name it."""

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
        """Return whether it has data. With `DynamicUser`, that is a link which only root can follow."""
        return os.path.lexists(self.data_dir)


def install_root() -> Path:
    """Return `/`, or the folder that stands for it."""
    return Path(os.environ.get(ROOT) or "/")


def enabled_since(timer: str) -> float | None:
    """Return the Unix time at which a timer was enabled; None if it is disabled or masked."""
    units = install_root() / "etc/systemd/system"
    try:
        link = (units / "timers.target.wants" / timer).lstat()
    except OSError:
        return None
    return None if os.path.realpath(units / timer) == os.devnull else link.st_mtime


def installed_broker(name: str = "highway") -> Installed:
    """Return the broker of highway.service and of the image, or with a name that of highway@NAME.service."""
    root = install_root()
    folder = "highway" if name == "highway" else f"highway-{name}"
    return Installed(root / "etc/highway" / f"{name}.yaml", root / "var/lib" / folder)


def installed_with(file: Path) -> Installed | None:
    """Return the broker whose unit would read `file`, or None if no unit would."""
    real = Path(os.path.realpath(file))
    # Either side may be a link to a file with another name.
    candidates = installed_broker(file.stem), installed_broker(real.stem), installed_broker()
    return next((one for one in candidates if Path(os.path.realpath(one.file)) == real), None)


def installed_brokers() -> list[Installed]:
    """Return the brokers of this machine that have data, that of highway.service first."""
    usual = installed_broker()
    instances = [installed_broker(file.stem) for file in sorted(usual.file.parent.glob("*.yaml"))]
    return [one for one in dict.fromkeys([usual, *instances]) if one.exists()]
