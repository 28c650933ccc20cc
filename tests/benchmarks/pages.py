"""Put the tables of a run into the documentation, between `<!-- bench: NAME -->` and `<!-- end -->`."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from highway import __version__
from tests.benchmarks.peers import Peer
from tests.benchmarks.report import Results, group_tables, markdown_table
from tests.benchmarks.rows import FEW_SENSORS, FLEET, STORED, STORED_GATEWAYS, TRAFFIC

__all__ = ["PAGES", "update_pages"]

PAGES = ("README.md", "docs/performance.md")

_PAIRS = f"persistent pairs: {FEW_SENSORS} sensors"

# The rows of the README, all from the group STORED: label, row and quantity.
HEADLINES = [
    ("CPU time for a sensor that connects, publishes and disconnects", f"wake: {FEW_SENSORS} sensors", "cpu_us"),
    ("CPU time for a sensor that reconnects and receives missed commands", f"return: {FEW_SENSORS} sensors", "cpu_us"),
    ("CPU time to deliver a message to a persistent session", _PAIRS, "cpu_us"),
    ("CPU time to store a reading from a gateway", STORED_GATEWAYS, "cpu_us"),
    ("peak memory in the persistent-session test", _PAIRS, "memory_mib"),
]

_BLOCK = re.compile(r"<!-- bench: ([^>]+) -->\n.*?<!-- end -->", re.DOTALL)


def update_pages(root: Path, results: Results, peers: Sequence[Peer], about: Sequence[str]) -> None:
    """Replace the tables of the pages below `root` for which `results` has figures. FLEET needs TRAFFIC too."""
    measured = results.groups()
    blocks = {group: group_tables(results, group, peers) for group in (FLEET, TRAFFIC, STORED) if group in measured}
    if FLEET in measured:
        blocks["machine"] = list(about)
    if STORED in measured:
        storing = [peer for peer in peers if peer.writes_messages]
        blocks["headlines"] = _headline_table(results, storing)
    for name in PAGES:
        path = root / name
        path.write_text(_with_blocks(path.read_text("utf-8"), blocks), "utf-8")


def _headline_table(results: Results, peers: Sequence[Peer]) -> list[str]:
    cells = [
        [label, *(results.shown(STORED, row, peer.name, quantity) for peer in peers)]
        for label, row, quantity in HEADLINES
    ]
    return markdown_table(["", *(peer.title for peer in peers)], cells)


def _with_blocks(page: str, blocks: Mapping[str, Sequence[str]]) -> str:
    def block(found: re.Match[str]) -> str:
        if found[1] not in blocks:
            return found[0]
        text = "\n".join(blocks[found[1]]).strip()
        if found[1] != "machine":
            text += f"\n\n*Measured with Highway {__version__}.*"
        return f"<!-- bench: {found[1]} -->\n\n{text}\n\n<!-- end -->"

    return _BLOCK.sub(block, page)
