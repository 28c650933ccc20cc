"""One combination's broker, relay and running copies of the program."""

import os
import resource
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from tests.exit_codes.relay import TO_BROKER, TO_PROGRAM, Relay, http_line, mqtt_packet
from tests.exit_codes.servers import Broker
from tests.harness.broker_process import ROOT
from tests.harness.timing import PATIENCE_S

NODE_MODULES = ROOT / "tests" / "clients" / "node_modules"
# A full standard output begins just below this size limit, so that the program's other files are not affected.
_FULL_AT_BYTES = 1 << 30


class Copy:
    """A process of the program. Its output and errors go to files in `folder`."""

    def __init__(
        self,
        words,
        folder,
        work,
        *,
        is_unbuffered=False,
        is_closed=False,
        free_bytes=None,
        file_bytes=None,
        sigint=signal.SIG_DFL,
    ):
        """`is_closed` and `free_bytes` apply to standard output. `file_bytes` limits the size of each file."""
        self.is_closed = is_closed
        self.is_interrupted = False  # by the test's Ctrl-C
        self.is_dismissed = False  # by the test, because the program has done its job, and never ends by itself
        self.started = time.monotonic()
        folder.mkdir()
        self._out, self._err = folder / "out", folder / "err"
        self._start = 0 if free_bytes is None else _FULL_AT_BYTES - free_bytes
        limit = file_bytes if free_bytes is None else _FULL_AT_BYTES
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("HIGHWAY__", "MQTT_"))}
        environment |= {"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1" if is_unbuffered else ""}
        if file_bytes is not None:
            environment["PYTHONDONTWRITEBYTECODE"] = "1"  # Python would leave cut-off bytecode files behind

        def prepare():
            signal.signal(signal.SIGINT, sigint)  # a shell's background job, such as this test, ignores it
            if limit is not None:
                resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limit))

        reader, writer = os.pipe()
        os.close(reader)
        with self._out.open("wb") as out, self._err.open("wb") as err, os.fdopen(writer, "wb") as closed:
            out.seek(self._start)
            self.process = subprocess.Popen(
                words,
                cwd=work,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=closed if is_closed else out,
                stderr=err,
                bufsize=0,
                preexec_fn=prepare,  # noqa: PLW1509  it takes no lock
            )

    @property
    def code(self):
        """The exit code, which is negative for a signal, and None while the process runs."""
        return self.process.poll()

    @property
    def has_succeeded(self):
        return self.code == 0 or self.is_dismissed

    def printed(self):
        with self._out.open("rb") as file:
            file.seek(self._start)
            return file.read()

    def said(self):
        return self._err.read_text(errors="replace")

    def is_suspended(self):
        return psutil.Process(self.process.pid).status() == psutil.STATUS_STOPPED

    def type(self, data):
        with suppress(BrokenPipeError):
            self.process.stdin.write(data)

    def end(self):
        self.process.kill()
        self.process.wait()
        self.process.stdin.close()

    def __str__(self):
        return f"exit code {self.code}, printed {self.printed()[-200:]!r}, and said:\n{self.said()}"


class Stage(ExitStack):
    """Starts a broker with `limits`, and prepares the program's job. The program runs in the empty folder `work`."""

    def __init__(self, program, folder, limits):
        super().__init__()
        self.program, self.ledger, self.folder = program, program.ledger, folder
        self.work = folder / "work"
        self.work.mkdir()
        self.copies = []
        self.given = []  # the numbers of the messages in the program's session or group
        self.is_refusing = False
        self.faults = []
        self.is_excused = False  # from finishing its job
        self.broker = self.server = Broker(folder, limits, self.ledger.settings)
        self.callback(self.broker.end)
        is_http = "http" in program.does
        self.relay = Relay(self.broker.http_port, http_line) if is_http else Relay(self.broker.port, mqtt_packet)
        self.callback(self.relay.close)
        self._is_suspended = False

    def prepare(self):
        self.broker.start()
        self.ledger.prepare(self)

    def start(self, *launcher, **output):
        """Start a copy of the program. `output` has the options of `Copy`."""
        name, *arguments = shlex.split(self.program.command)
        places = {"port": self.relay.port, "data": self.broker.data, "given": self.folder}
        words = [*(launcher or self._launcher(name)), *(word.format(**places) for word in arguments)]
        copy = Copy(words, self.folder / f"copy-{len(self.copies)}", self.work, **output)
        self.callback(copy.end)
        self.copies.append(copy)
        self.ledger.begin(self, copy)
        return copy

    def _launcher(self, name):
        if name == "highway":
            return [sys.executable, "-m", "highway"]
        if name.endswith(".py"):
            return [sys.executable, ROOT / "examples" / name]
        if not shutil.which("node") or not (NODE_MODULES / "mqtt").is_dir():
            pytest.skip("node or mqtt.js is not installed: npm install in tests/clients")
        if not (self.folder / name).exists():
            (self.folder / "node_modules").symlink_to(NODE_MODULES)  # where JavaScript looks for imports
            shutil.copy(ROOT / "examples" / name, self.folder)
        return ["node", self.folder / name]

    def start_and_hold(self, **options):
        """Start the program, and return when it is held in the middle of its job."""
        number, step = self.program.held_at
        if step == "message":
            self.relay.hold_at(TO_BROKER if "publishes" in self.program.does else TO_PROGRAM, number)
            copy = self.start(**options)
            self.wait(lambda: copy.code is not None or self.relay.held, "never reaches the place to hold it")
            assert self.relay.held, f"it has ended before the place to hold it: {copy}"
        else:
            launcher = sys.executable, "-P", Path(__file__).with_name("suspended.py"), str(number), step
            copy = self.start(*launcher, **options)
            self.wait(lambda: copy.code is not None or copy.is_suspended(), "never reaches the place to hold it")
            assert copy.code is None, f"it has ended before the place to hold it: {copy}"
            self._is_suspended = True
        return copy

    def release(self):
        """Let the program continue, and end its input."""
        self.relay.release()
        if self._is_suspended:
            self._is_suspended = False
            self.copies[0].process.send_signal(signal.SIGCONT)
        for copy in self.copies:
            if not copy.process.stdin.closed:
                copy.type(self.ledger.last_input)
                copy.process.stdin.close()

    def wait(self, condition, fault):
        """Relay data until `condition` is true. Otherwise fail, and say that the program has this `fault`."""
        end = time.monotonic() + PATIENCE_S
        while not condition():
            assert time.monotonic() < end, f"the program {fault}: " + "\n".join(map(str, self.copies))
            self.relay.pump(0.02)

    def expect(self, is_true, fault):
        """Note a fault of the job, which an exclusion can excuse."""
        if not is_true:
            self.faults.append(fault)

    def wait_for_word(self, copy, *, since=0):
        """Wait until the program has ended, or has written more than `since` characters to standard error."""
        self.wait(lambda: copy.code is not None or len(copy.said()) > since, "waits without a word")

    def finish(self):
        """Wait until all copies have ended, and the broker has read all that they sent."""
        self.release()
        for copy in self.copies:
            self._finish(copy)
        self.wait(lambda: not self.relay.open_connections(), "has left a connection open")

    def _finish(self, copy):
        self.wait(lambda: copy.code is not None or self.ledger.is_done(self, copy), "neither ends nor does its job")
        if copy.code is None:
            copy.process.terminate()
            self.wait(lambda: copy.code is not None, "ignores SIGTERM")
            copy.is_dismissed = copy.code == -signal.SIGTERM
