"""The unit makes the file system read-only, but for its state directories."""

import re
from pathlib import Path

from tests.harness.broker_process import ROOT
from tests.systemd.units import values


def test_the_parquet_sink_of_the_guide_may_write_to_its_directory():
    (documented,) = re.findall(r"parquet: \{directory: ([^,}]+)", (ROOT / "docs" / "sinks.md").read_text("utf-8"))
    (names,) = values("highway.service", "StateDirectory")
    assert Path(documented).parent in [Path("/var/lib", name) for name in names.split()]
