"""Test a sink's target for `highway sink test`, without a running broker."""

import asyncio
from pkgutil import resolve_name
from typing import NamedTuple

from highway.config.forwarders.sinks import SinkSection


class Trial(NamedTuple):
    """The result of testing one address."""

    target: str
    error: str = ""
    success: str = "sent"  # what the command prints if there is no error


def try_sink(name: str, section: SinkSection) -> list[Trial]:
    """Run the `trial` of the sink's kind, which takes the same arguments as this function."""
    trial = resolve_name(f"{__package__}.{section.kind.trial}")
    results: list[Trial] = asyncio.run(trial(name, section))
    return results
