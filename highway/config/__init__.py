"""Builds validated settings from YAML files, environment variables and the command line.

`Source.load` returns `Settings`, or raises ConfigError with every problem. An invalid configuration never takes
effect, not even in part.
"""

from highway.config.settings import Settings
from highway.config.sources import Source
