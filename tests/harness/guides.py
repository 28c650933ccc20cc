"""Read the pages of the manual, and run their commands."""

import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

from tests.harness.timing import PATIENCE_S

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text("utf-8")
CODE_BLOCK = re.compile(r"^( *)```(\w*)\n(.*?)^\1```", re.MULTILINE | re.DOTALL)


def blocks(text: str, kind: str) -> list[str]:
    """Return the code blocks of a language, also those in the items of a list."""
    return [textwrap.dedent(code) for _, language, code in CODE_BLOCK.findall(text) if language == kind]


def section(page: str, title: str) -> str:
    """Return the section of a page with this heading."""
    return page.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def table_rows(page: str, first_column: str) -> list[list[str]]:
    """Return the cells of all tables whose first column has this heading, without their headings."""
    tables = re.findall(rf"^\| {re.escape(first_column)} \|.*\n.*\n((?:\|.*\n)+)", page, re.MULTILINE)
    return [[cell.strip() for cell in row.strip("|").split("|")] for row in "".join(tables).splitlines()]


def prose(page: Path) -> str:
    """Return a page without its code blocks, whose comments look like headings."""
    return CODE_BLOCK.sub("", page.read_text("utf-8"))


def commands_of(console: str) -> list[tuple[str, list[str]]]:
    """Return each command in a console block, and its output."""
    found: list[tuple[str, list[str]]] = []
    for line in console.splitlines():
        if line.startswith("$ "):
            found.append((line.removeprefix("$ "), []))
        elif line != "^C":
            found[-1][1].append(line)
    return found


class Terminal:
    """Runs the commands of a guide in a folder. Their clients connect to `port` instead of 1883."""

    def __init__(self, folder: Path, port: int) -> None:
        self._folder = folder
        self._port = port

    def run(self, command: str) -> str:
        """Run a command that has to succeed, and return its output."""
        command = re.sub(r"^(highway |mosquitto_)[ps]ub", rf"\g<0> -h 127.0.0.1 -p {self._port}", command)
        environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        words = ["bash", "-c", command]
        ran = subprocess.run(
            words, cwd=self._folder, env=environment, check=False, capture_output=True, text=True, timeout=PATIENCE_S
        )
        assert ran.returncode == 0, f"{command}: {ran.stderr}"
        return ran.stdout
