"""Put the tables of a run into the documentation, between `<!-- bench: NAME -->` and `<!-- end -->`."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.benchmarks.peers import Peer
from tests.benchmarks.report import Results, group_tables, markdown_table
from tests.benchmarks.rows import FEW_SENSORS, FLEET, GATEWAYS, PACED, RETURN, STORED, TRAFFIC, WAKE

__all__ = ["PAGES", "update_pages"]

PAGES = ("README.md", "docs/performance.md")

_PAIRS = f"persistent pairs: {FEW_SENSORS} sensors"

# The rows of the README: label, group, row and quantity.
HEADLINES = [
    ("a sensor wakes, publishes and leaves: processor time", FLEET, WAKE, "cpu_us"),
    ("10,000 sensors return to missed commands: processor time for each", FLEET, RETURN, "cpu_us"),
    ("1,000 single messages a second: processor time for each", FLEET, PACED, "cpu_us"),
    ("the same: p99 latency", FLEET, PACED, "p99_ms"),
    ("the same: memory", FLEET, PACED, "memory_mib"),
    ("8 gateways for 200 devices each: messages", TRAFFIC, GATEWAYS, "figure"),
    ("the same to 10 subscribers: deliveries", TRAFFIC, "the same to 10 subscribers", "figure"),
]
STORED_HEADLINES = [
    ("a sensor wakes, publishes and leaves: processor time", STORED, f"wake: {FEW_SENSORS} sensors", "cpu_us"),
    ("a sensor returns to missed commands: processor time", STORED, f"return: {FEW_SENSORS} sensors", "cpu_us"),
    ("single messages to persistent sessions: processor time for each", STORED, _PAIRS, "cpu_us"),
    ("the same: messages", STORED, _PAIRS, "figure"),
]

_BLOCK = re.compile(r"<!-- bench: ([^>]+) -->\n.*?<!-- end -->", re.DOTALL)


def update_pages(root: Path, results: Results, peers: Sequence[Peer], about: Sequence[str]) -> None:
    """Replace the tables of the pages below `root` for which `results` has figures. FLEET needs TRAFFIC too."""
    measured = results.groups()
    blocks = {group: group_tables(results, group, peers) for group in (FLEET, TRAFFIC, STORED) if group in measured}
    if FLEET in measured:
        blocks["headlines"] = _headline_table(HEADLINES, results, peers)
        blocks["machine"] = list(about)
    if STORED in measured:
        storing = [peer for peer in peers if peer.writes_messages]
        blocks["stored headlines"] = _headline_table(STORED_HEADLINES, results, storing)
    for name in PAGES:
        path = root / name
        path.write_text(_with_blocks(path.read_text("utf-8"), blocks), "utf-8")


def _headline_table(rows: Sequence[tuple[str, str, str, str]], results: Results, peers: Sequence[Peer]) -> list[str]:
    cells = [
        [label, *(results.shown(group, row, peer.name, quantity) for peer in peers)]
        for label, group, row, quantity in rows
    ]
    return markdown_table(["", *(peer.title for peer in peers)], cells)


def _with_blocks(page: str, blocks: Mapping[str, Sequence[str]]) -> str:
    def block(found: re.Match[str]) -> str:
        if found[1] not in blocks:
            return found[0]
        text = "\n".join(blocks[found[1]]).strip()
        return f"<!-- bench: {found[1]} -->\n\n{text}\n\n<!-- end -->"

    return _BLOCK.sub(block, page)
