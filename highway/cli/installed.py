"""Where the systemd units and the container image keep the files of a broker."""

import os
from pathlib import Path
from typing import NamedTuple

# An environment variable with a folder that stands for `/`, so that tests never find the broker of their machine.
ROOT = "HIGHWAY_INSTALL_ROOT"


class Installed(NamedTuple):
    """The files of one broker. The units pass `data_dir` as an option, so the file need not name it."""

    file: Path
    data_dir: Path

    def exists(self) -> bool:
        """Return whether it has data. With `DynamicUser`, that is a link which only root can follow."""
        return os.path.lexists(self.data_dir)


def installed_broker(name: str = "highway") -> Installed:
    """Return the broker of highway.service and of the image, or with a name that of highway@NAME.service."""
    root = Path(os.environ.get(ROOT) or "/")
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
