"""Run the commands of one Highway installation, each in a fork of a process that has imported its modules.

Python's start would take most of the benchmark's time, and hide the growth of a cheap command. A forked broker reports
its longest pause in a small file, which it shares with the benchmark.

The parent of the forks is `python -P launcher.py FD`. This file imports nothing from the tests, because `PYTHONPATH`
may lead to another release.
"""

import gc
import importlib
import json
import logging
import mmap
import os
import signal
import socket
import subprocess
import sys
import time
import traceback
from pathlib import Path
from typing import NamedTuple

TICK_S = 0.01  # of the probe in the broker's loop, and so the resolution of a pause
PATIENCE_S = 600
_UNUSUAL = ("HIGHWAY__", "PYTHONDONTWRITEBYTECODE", "PYTHONUNBUFFERED")  # variables that would change the costs
_PRELOADED = (
    "highway.server.daemon",
    "highway.server.http.application",
    "highway.sinks.creation",
)


class Ended(NamedTuple):
    code: int
    cpu_s: float
    added_bytes: int  # its peak memory, without the modules that it was forked with


def memory_of(pid, name):
    """Return a size from the status of a process, such as `VmRSS`, in bytes."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition(f"{name}:")[2].split()[0]) * 1024


def shared_number(path):
    """Return a list of one float, which all processes that open `path` share."""
    with Path(path).open("a+b") as file:
        file.truncate(8)
        return memoryview(mmap.mmap(file.fileno(), 8)).cast("d")


class Launcher:
    """The benchmark's side. `source` is the folder with the package `highway`."""

    def __init__(self, source, folder):
        environment = {name: value for name, value in os.environ.items() if not name.startswith(_UNUSUAL)}
        # No command may find a broker that is installed on this machine.
        environment |= {"PYTHONPATH": str(source), "HIGHWAY_INSTALL_ROOT": str(folder)}
        self._control, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with other:
            self._process = subprocess.Popen(
                [sys.executable, "-P", __file__, str(other.fileno())],
                env=environment,
                stdin=subprocess.DEVNULL,
                pass_fds=[other.fileno()],
                start_new_session=True,  # it outlives a Ctrl-C, and then ends its children
            )

    def start(self, arguments, folder, *, stdin=os.devnull, output="command", pause_file=None):
        """Start a command in `folder`, where it writes OUTPUT.out and OUTPUT.err. Return its process id."""
        files = [stdin, f"{output}.out", f"{output}.err"]
        return self._ask({"arguments": arguments, "folder": str(folder), "files": files, "pause_file": pause_file})

    def wait(self, pid):
        return Ended(*self._ask({"wait": pid}))

    def close(self):
        """End all commands that still run."""
        self._control.close()
        self._process.wait()

    def _ask(self, request):
        self._control.send(json.dumps(request).encode())
        return json.loads(self._control.recv(1024))


def _probe_loops(longest_s):
    """Record the most CPU time that a new loop's thread spends between two ticks. Other programs can't add to it."""
    import uvloop

    new_event_loop = uvloop.new_event_loop

    def tick(loop, before_s):
        now_s = time.thread_time()
        longest_s[0] = max(longest_s[0], now_s - before_s)
        loop.call_later(TICK_S, tick, loop, now_s)

    def new_probed_loop():
        loop = new_event_loop()
        loop.call_soon(tick, loop, time.thread_time())
        return loop

    uvloop.new_event_loop = new_probed_loop


def _run(request):
    """Run a command in this fork, and return its exit code."""
    from highway.cli.main import main

    os.chdir(request["folder"])
    for number, name in enumerate(request["files"]):
        with Path(name).open("wb" if number else "rb") as file:
            os.dup2(file.fileno(), number)
    if request["pause_file"]:
        _probe_loops(shared_number(request["pause_file"]))
    else:
        signal.alarm(PATIENCE_S)
    sys.argv = ["highway", *request["arguments"]]
    try:
        main()
    except SystemExit as end:
        return int(end.code or 0)


def _fork(request, control):
    if pid := os.fork():
        return pid
    code = 1
    try:
        control.close()
        code = _run(request)
        logging.shutdown()
    except BaseException:  # noqa: BLE001 - the child must never continue as a second parent
        traceback.print_exc()
    os._exit(code)


def _preload():
    """Import Highway. DuckDB and Arrow stay out, because their threads would be missing in a fork."""
    from highway.cli.main import highway

    for name in highway.list_commands(None):
        highway.get_command(None, name)
    for name in _PRELOADED:
        importlib.import_module(name)
    gc.collect()
    gc.freeze()  # otherwise, each fork copies the memory of all modules when it collects garbage


def _serve(control):
    _preload()
    children = set()
    try:
        while data := control.recv(1 << 16):
            request = json.loads(data)
            if "wait" in request:
                pid, status, usage = os.wait4(request["wait"], 0)
                children.remove(pid)
                added_bytes = max(0, usage.ru_maxrss * 1024 - memory_of("self", "VmRSS"))
                answer = os.waitstatus_to_exitcode(status), usage.ru_utime + usage.ru_stime, added_bytes
            else:
                answer = _fork(request, control)
                children.add(answer)
            control.send(json.dumps(answer).encode())
    finally:
        for pid in children:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
