"""The step of a build that compiles the C module, if this machine can."""

import sys
import sysconfig
from pathlib import Path
from platform import machine
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class SpeedupsHook(BuildHookInterface):
    """Adds the C module to a wheel, and then marks the wheel as one for this platform."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        sys.path.insert(0, self.root)  # Highway is not installed yet
        from highway.speedups import FOLDER, compiler  # noqa: PLC0415

        self._temporary = TemporaryDirectory()
        if version == "editable":
            compiler.build(FOLDER)
            return
        # A module in the source folder may come from another machine, so a wheel gets a new one.
        module = compiler.build(Path(self._temporary.name))
        if module is not None:
            platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
            if platform.endswith("universal2"):  # Python has code for two processors, but the module only for one
                platform = platform.replace("universal2", machine())
            build_data["force_include"][str(module)] = f"highway/speedups/{module.name}"
            build_data["pure_python"] = False
            build_data["tag"] = f"cp311-abi3-{platform}"

    def finalize(self, *_: object) -> None:
        self._temporary.cleanup()
