"""Run a command, and kill it directly after it has created or renamed its nth file, folder or socket.

python -m tests.harness.killed_command N WORD ...

With FUNCTION@N in place of N, kill it before the nth call of a function, such as `shutil.rmtree@2`.
"""

import io
import itertools
import os
import pkgutil
import signal
import socket
import subprocess
import sys

from highway.cli import main
from tests.harness.broker_process import ROOT, BrokerProcess

OTHER_USER = 54_321


def is_killed_at(step, *words):
    """Run the command in another process. Return False if it succeeded before it reached `step`."""
    arguments = [str(word) for word in (step, *words)]
    if BrokerProcess.fork_server is None:
        command = [sys.executable, "-m", __name__, *arguments]
        process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    else:
        process = BrokerProcess.fork_server.start(arguments, dict(os.environ), module=__name__)
    with process.stderr:
        try:
            assert process.wait(120) in (0, -signal.SIGKILL), process.stderr.read()
        finally:
            process.kill()
    return process.returncode != 0


def give_away(directory):
    for path in (directory, *directory.rglob("*")):
        os.chown(path, OTHER_USER, OTHER_USER)


def files_of_root(directory):
    return [path for path in directory.rglob("*") if 0 in (path.lstat().st_uid, path.lstat().st_gid)]


def before_call(function, number, action, patch=setattr):
    """Call `action` before the nth call of the function with a dotted name."""
    path, _, name = function.rpartition(".")
    owner = pkgutil.resolve_name(path)
    original, calls = getattr(owner, name), itertools.count(1)

    def call(*arguments, **options):
        if next(calls) == number:
            action()
        return original(*arguments, **options)

    patch(owner, name, call)


def _kill_after_file(last_step):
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


def run(arguments):
    step, *words = arguments
    function, _, number = step.rpartition("@")
    if function:
        before_call(function, int(number), lambda: os.kill(os.getpid(), signal.SIGKILL))
    else:
        _kill_after_file(int(number))
    sys.stdin = io.TextIOWrapper(io.BytesIO(b"a password\n"))
    return main.run(words)


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
