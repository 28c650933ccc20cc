"""What only earlier releases need: the name of their one generation."""

import json
from contextlib import suppress
from pathlib import Path


def earlier_generation(data_dir: Path) -> str | None:
    """Return the name in the file GENERATION, if there is one. Other brokers and databases know messages by it."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        return str(json.loads((data_dir / "GENERATION").read_text())["generation"])
    return None
