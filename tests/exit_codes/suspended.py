"""Run `highway`, and suspend it like Ctrl-Z before a step of its work.

python suspended.py NUMBER PATTERN WORD ...

The step is the NUMBERth audit event that matches PATTERN. An event is written as its name and its arguments.
"""

import itertools
import re
import signal
import sys

from highway.cli.main import main

_EVENTS = {"open", "os.link", "os.rename", "http.client.send"}


def suspend_at(number, pattern):
    matches = itertools.count(1)

    def hook(event, arguments):
        if event in _EVENTS and re.search(pattern, f"{event} {arguments}") and next(matches) == number:
            signal.raise_signal(signal.SIGSTOP)

    sys.addaudithook(hook)


if __name__ == "__main__":
    suspend_at(int(sys.argv.pop(1)), sys.argv.pop(1))
    main()
