"""Copies everything that a broker has stored to another storage engine. The steps are in `moves.py`."""

from .engines import in_directory, open_cluster
from .logs import Show
from .moves import FORMAT_9, migrate, snapshot

__all__ = ["FORMAT_9", "Show", "in_directory", "migrate", "open_cluster", "snapshot"]
