"""Run a command, and kill it directly after it has created or renamed its nth file, folder or socket.

python -m tests.harness.killed_command N WORD ...
"""

import itertools
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

from highway.cli.main import run

OTHER_USER = 54_321


def is_killed_at(step, *words):
    """Run the command in another process. Return False if it succeeded before it reached `step`."""
    command = [sys.executable, "-m", __name__, str(step), *map(str, words)]
    ran = subprocess.run(
        command, cwd=Path(__file__).parents[2], input=b"a password\n", capture_output=True, timeout=120, check=False
    )
    assert ran.returncode in (0, -signal.SIGKILL), ran.stderr
    return ran.returncode != 0


def give_away(directory):
    for path in (directory, *directory.rglob("*")):
        os.chown(path, OTHER_USER, OTHER_USER)


def files_of_root(directory):
    return [path for path in directory.rglob("*") if 0 in (path.lstat().st_uid, path.lstat().st_gid)]


def main(last_step, words):
    steps = itertools.count(1)

    def counted(function, is_step=lambda *_: True):
        def call(*arguments, **options):
            result = function(*arguments, **options)
            if is_step(*arguments) and next(steps) == last_step:
                os.kill(os.getpid(), signal.SIGKILL)
            return result

        return call

    os.open = counted(os.open, lambda _path, flags, *_: flags & os.O_CREAT)
    os.mkdir, os.rename = counted(os.mkdir), counted(os.rename)
    socket.socket.bind = counted(socket.socket.bind)
    return run(words)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2:]))
