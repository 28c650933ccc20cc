"""Start a compared broker, read what it uses, and stop it."""

import contextlib
import os
import re
import signal
import ssl
import subprocess
import time
from pathlib import Path
from typing import Self

import psutil

from highway.cli.clients.mqtt_client import ConnectOptions
from highway.cli.steps.load_generator import LoadClient, LoadError
from tests.benchmarks.peers import Peer
from tests.harness.broker_process import ROOT, free_port, wait_until
from tests.harness.certificates import Authority

__all__ = ["Running", "cpu_seconds_of"]

START_S = 60.0
STOP_S = 30.0


def cpu_seconds_of(pid: int) -> float:
    """Return the CPU time of all threads of a process."""
    # This is what clock_getcpuclockid() returns on Linux. /proc has steps of 10 ms, a tenth of some loads.
    return time.clock_gettime(~pid << 3 | 2)


def _client_context() -> ssl.SSLContext:
    """Return the TLS settings of the clients. They don't check the certificate, which would only slow them down."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_ecdh_curve("prime256v1")  # the default depends on the system
    return context


def _certificate(folder: Path, rsa_bits: int) -> Path:
    authority = Authority(folder)
    return (authority.rsa_server(rsa_bits) if rsa_bits else authority.server()).both


class Running:
    """A broker in its directory. `start` starts it again with the same directory and port.

    With `tls`, the port speaks only TLS, and the attribute `tls` has the context for its clients. The certificate
    has an RSA key of `rsa_bits`, or else a P-256 key.
    """

    def __init__(self, peer: Peer, folder: Path, *, tls: bool = False, rsa_bits: int = 0) -> None:
        self.peer = peer
        self.folder = folder
        self.port = free_port()
        self.process: subprocess.Popen[bytes] | None = None
        folder.mkdir(parents=True, exist_ok=True)
        self.tls = _client_context() if tls else None
        certificate = _certificate(folder / "tls", rsa_bits) if tls else None
        for name, text in peer.settings(folder, self.port, certificate).items():
            (folder / name).write_text(text)

    @property
    def where(self) -> ConnectOptions:
        """The address of the broker."""
        return ConnectOptions("127.0.0.1", self.port, None, None, None, self.tls)

    def start(self, *, prepare: bool = True) -> Self:
        """Start the broker and wait until it accepts a client."""
        with (self.folder / "output.txt").open("ab") as output:
            self.process = subprocess.Popen(
                self.peer.command(self.folder, self.port),
                cwd=ROOT if self.peer.is_highway else self.folder,
                env={**os.environ, **self.peer.environment(self.folder, self.port)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        wait_until(self._accepts, timeout=START_S, what=f"{self.peer.name} (see {self.folder}/output.txt)")
        if prepare and self.peer.stores_only_for_sessions:
            keeper = LoadClient(self.where, "bench-keeper", clean=False)
            keeper.subscribe("highway/+/telemetry", 1)
            keeper.close()
        return self

    def _accepts(self) -> bool:
        assert self.process is not None
        assert self.process.poll() is None, (
            f"{self.peer.name} ended: {(self.folder / 'output.txt').read_text()[-2000:]}"
        )
        try:
            LoadClient(self.where, "bench-knock").close()
        except OSError, LoadError:
            return False
        return True

    def _processes(self) -> list[psutil.Process]:
        assert self.process is not None
        try:
            root = psutil.Process(self.process.pid)
            return [root, *root.children(recursive=True)]
        except psutil.NoSuchProcess:
            return []

    def rss_bytes(self) -> int:
        """Return the memory of all its processes."""
        total = 0
        for process in self._processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                total += process.memory_info().rss
        return total

    def peak_bytes(self) -> int:
        """Return the sum of the most memory that each of its processes has had."""
        total = 0
        for process in self._processes():
            with contextlib.suppress(OSError):
                status = Path(f"/proc/{process.pid}/status").read_text()
                total += sum(int(kib) * 1024 for kib in re.findall(r"VmHWM:\s*(\d+)", status))
        return total

    def cpu_seconds(self) -> float:
        """Return the processor time of all its processes and threads."""
        total = 0.0
        for process in self._processes():
            with contextlib.suppress(OSError):
                total += cpu_seconds_of(process.pid)
        return total

    def main_thread_seconds(self) -> float:
        """Return the processor time of its first thread, in steps of 10 ms. In Highway, that is the event loop."""
        threads = [thread for root in self._processes()[:1] for thread in root.threads() if thread.id == root.pid]
        return sum(thread.user_time + thread.system_time for thread in threads)

    def disk_bytes(self) -> int:
        """Return the size of its directory on the disk."""
        ignored = {"output.txt", *self.peer.not_counted}
        total = 0
        for path in self.folder.rglob("*"):
            with contextlib.suppress(OSError):
                if path.is_file() and not ignored & set(path.parts):
                    total += path.stat().st_blocks * 512
        return total

    def stop(self) -> None:
        """Stop the broker like a service manager, and kill it if that takes too long."""
        if self.process is not None and self.process.poll() is None:
            self.process.terminate()
            try:
                self.process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                self.kill()
        self._end_the_rest(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the broker with SIGKILL."""
        assert self.process is not None
        self._end_the_rest(signal.SIGKILL)
        self.process.wait(STOP_S)

    def _end_the_rest(self, number: int) -> None:
        assert self.process is not None
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process is not None:
            self.kill()  # its data is not needed any more
            self.peer.finish()
