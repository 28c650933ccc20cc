"""Problems of a configuration, with file, line and column.

All checks add their problems to one list and continue, so that the operator sees all of them at once:
`file:line:column: key.path: what is wrong`.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass

from highway.foundations.log_lines import HIDDEN, hide_credentials

KeyPath = tuple[str | int, ...]

# A file with more problems than this is probably not a configuration, so checks may stop at this count.
MAX_PROBLEMS = 50
# Maximum length of a problem's key or text. Both may quote the file, where one value can be megabytes long.
_MAX_CHARACTERS = 800

ENVIRONMENT = "environment "  # prefix of `Mark.file` for a value that comes from an environment variable
_SECRET_NAME = re.compile(
    r"secret|passw|passphrase|token|private|credential|(^|_|api)(key|pass|psk|pwd?)$", re.IGNORECASE
)
_AFTER_NAME = re.compile(r"[\s=:].*", re.DOTALL)  # in a key that has swallowed its value, as in `X-Site abc`
_NAME_BEFORE_VALUE = re.compile(r"\b(\w+)[ \t=]+(?=\S)")
# Matches up to where a secret may begin: the user name or path of an HTTP URL, or the first query value of any URL.
_BEFORE_URL_SECRET = re.compile(r"https?://(?=[^\s/]*@)|https?:/+[^\s/?]+[/?](?=\S)|[?&][\w.-]+=", re.IGNORECASE)


@dataclass(frozen=True, slots=True, order=True)
class Mark:
    """A place in a file; `line` and `column` start at 1.

    Line 0 is for sources without lines, such as an environment variable or an option, whose name is in `file`.
    """

    file: str
    line: int = 0
    column: int = 0

    @property
    def is_in_file(self) -> bool:
        return bool(self.line) and not self.file.startswith(ENVIRONMENT)

    def __str__(self) -> str:
        return f"{self.file}:{self.line}:{self.column}" if self.line else self.file


@dataclass(frozen=True, slots=True)
class Problem:
    """An error or warning, with its file position, its key path (empty if it concerns no key) and its message."""

    mark: Mark
    path: KeyPath
    text: str

    def __str__(self) -> str:
        path = tuple(hide_named_secret(key) if isinstance(key, str) else key for key in self.path)
        if may_hold_secrets(path):
            path = (*path[:-1], _AFTER_NAME.sub(f" {HIDDEN}", path[-1]) if isinstance(path[-1], str) else path[-1])
        parts = [render_path(path), self.text] if self.path else [self.text]
        return ": ".join([str(self.mark), *(_shortened(hide_credentials(part)) for part in parts)])


def _shortened(text: str) -> str:
    half = _MAX_CHARACTERS // 2
    return text if len(text) <= _MAX_CHARACTERS else f"{text[:half]} ... {text[-half:]}"


def is_secret_name(name: str) -> bool:
    """Return whether the value of a key or variable with this name is probably a secret."""
    return bool(_SECRET_NAME.search(name)) and not name.lower().endswith("file")


def may_hold_secrets(path: KeyPath) -> bool:
    """Return whether a key is in a mapping whose keys Highway doesn't know, so that any value may be a secret."""
    # Besides `fields` and `headers`, this covers an unknown key, which may be the end of a URL with a comma.
    is_in_request = path[:2] == ("auth", "backend") and len(path) > 3 and isinstance(path[3], str) and path[3] != "url"
    return is_in_request or path[:2] == ("auth", "plugins")


def hide_named_secret(written: str) -> str:
    """Hide the rest of a key or value from where a secret may begin, as in `password abc`, `token=abc` or a URL."""
    if url := _BEFORE_URL_SECRET.search(written, endpos=_MAX_CHARACTERS):
        written = written[: url.end()] + HIDDEN
    for match in _NAME_BEFORE_VALUE.finditer(written, endpos=_MAX_CHARACTERS):
        if is_secret_name(match[1]):
            return written[: match.end()] + HIDDEN
    return written


def sorted_lines(problems: Iterable[Problem]) -> list[str]:
    """Return the first `MAX_PROBLEMS` problems as lines of text, in the order of their places, without duplicates."""
    lines: list[str] = []
    for problem in sorted(problems, key=lambda problem: problem.mark):
        line = str(problem)
        if line in lines:
            continue
        if len(lines) == MAX_PROBLEMS:
            lines[-1] += f" (there are more; only the first {MAX_PROBLEMS} are shown)"
            break
        lines.append(line)
    return lines


def render_path(path: KeyPath) -> str:
    """Return `topics[2].log` for ("topics", 2, "log")."""
    text = ""
    for part in path:
        if isinstance(part, int):
            text += f"[{part}]"
        else:
            text += f".{part}" if text else part
    return text
