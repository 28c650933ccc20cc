"""A standard error stream that claims to be a terminal."""

import io
import sys


class Terminal(io.StringIO):
    def isatty(self):
        return True


def open_terminal(monkeypatch):
    """Replace `sys.stderr`. This can't be a fixture, because pytest replaces it again before the test."""
    opened = Terminal()
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stderr", opened)
    return opened
