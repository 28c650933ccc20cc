"""Read the generation name from a data directory of an earlier release, which had only one generation."""

import json
from contextlib import suppress
from pathlib import Path


def earlier_generation(data_dir: Path) -> str | None:
    """Return the name in the file GENERATION, or None. Other brokers and databases use it to identify messages."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        return str(json.loads((data_dir / "GENERATION").read_text())["generation"])
    return None
