"""An ext4 file system on a loop device that can lose its power. Needs root.

`cut` stops the process first. Otherwise an fdatasync that is running could return 0 although nothing was stored, and the
process would acknowledge messages that are not durable. Then `cut` shuts the file system down without flushing its journal
and kills the process. The next mount finds only what had reached the device.

The kernel may write dirty pages back at any time and in any order. `cut` therefore writes a random share of them before
the shutdown, so that a frame may be on the disk without the frame before it. A drive that loses its own cache and torn
sectors can't be tested here; the simulated disk in tests/storage covers them.
"""

import contextlib
import ctypes
import fcntl
import os
import random
import shutil
import signal
import struct
import subprocess
import time
from pathlib import Path
from types import TracebackType
from typing import Self

import pytest

from tests.harness.timing import PATIENCE_S

__all__ = ["LoopDisk", "loop_disk_missing", "run", "wait_stopped"]

_SHUTDOWN = 0x8004587D  # FS_IOC_SHUTDOWN
_NO_LOG_FLUSH = 2
_WRITE_AND_WAIT = 1 | 2 | 4
_PAGE_BYTES = 4096
_WRITTEN_BACK = {".wal", ".log"}
_LIBC = ctypes.CDLL(None, use_errno=True)
_PATH = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"
_TOOLS = ("mkfs.ext4", "losetup", "mount", "umount")


def loop_disk_missing() -> str:
    """Return why this machine can't mount a LoopDisk, or "" if it can."""
    if os.geteuid() != 0:
        return "needs root: mounts a file system"
    missing = [tool for tool in _TOOLS if shutil.which(tool, path=_PATH) is None]
    if missing:
        return f"{', '.join(missing)} not installed (Debian: e2fsprogs, mount)"
    if not Path("/dev/loop-control").exists():
        return "the kernel has no loop devices"
    return ""


def run(*command: str) -> str:
    """Run a command and return its output."""
    done = subprocess.run(
        command, check=False, capture_output=True, text=True, env={**os.environ, "PATH": _PATH}, timeout=PATIENCE_S
    )
    assert done.returncode == 0, f"{' '.join(command)}: {done.stderr.strip()}"
    return done.stdout.strip()


class LoopDisk:
    """An ext4 file system that is mounted while the context is open."""

    def __init__(self, directory: Path, size_bytes: int) -> None:
        self.mount_point = directory / "disk"
        self.image = directory / "disk.img"
        self._size_bytes = size_bytes
        self._device = ""
        self._mounted = False

    def __enter__(self) -> Self:
        reason = loop_disk_missing()
        if reason:
            pytest.skip(reason)
        self.mount_point.mkdir()
        with self.image.open("wb") as image:
            image.truncate(self._size_bytes)
        # Reserve no blocks for root: the tested broker runs as root and must run out of space.
        run(
            "mkfs.ext4",
            "-q",
            "-F",
            "-b",
            "4096",
            "-m",
            "0",
            "-E",
            "lazy_itable_init=0,lazy_journal_init=0",
            str(self.image),
        )
        try:
            self._device = run("losetup", "--find", "--show", str(self._backing_file()))
        except AssertionError as error:
            pytest.skip(f"no loop device: {error}")
        try:
            self.mount()
        except BaseException:
            run("losetup", "--detach", self._device)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if self._mounted:
                run("umount", str(self.mount_point))
        except AssertionError:
            run("umount", "--lazy", str(self.mount_point))  # after a failed test, a process may still have files open
        finally:
            run("losetup", "--detach", self._device)
            self.image.unlink()

    def _backing_file(self) -> Path:
        return self.image

    def mount(self, options: str = "errors=remount-ro") -> None:
        # By default, ext4 flushes a file that replaces another one, which would hide a missing sync.
        run("mount", "-t", "ext4", "-o", f"noauto_da_alloc,{options}", self._device, str(self.mount_point))
        self._mounted = True

    def written_bytes(self) -> int:
        """Return how much the device has written, including the journal and the metadata of the file system."""
        counters = Path("/sys/block", Path(self._device).name, "stat").read_text("ascii").split()
        return int(counters[6]) * 512  # "write sectors"; the unit is the same for every device

    def fail(self) -> None:
        """Make ext4 report an error. It then refuses all writes until it is mounted again."""
        trigger = Path(f"/sys/fs/ext4/{Path(self._device).name}/trigger_fs_error")
        try:
            trigger.write_text("1\n", encoding="ascii")
        except OSError as error:
            pytest.skip(f"can't make ext4 fail: {error}")

    def unmount(self) -> None:
        run("umount", str(self.mount_point))
        self._mounted = False
        # A process with a mount namespace of its own may keep the file system mounted, and a new mount would join it.
        # Removing a mount point unmounts it in all other namespaces: see mount_namespaces(7).
        self.mount_point.rmdir()
        self.mount_point.mkdir()
        deadline = time.monotonic() + 60
        while Path("/sys/fs/ext4", Path(self._device).name).exists():
            assert time.monotonic() < deadline, f"another mount namespace still uses {self._device}"
            time.sleep(0.01)

    def cut(self, pid: int, choose: random.Random) -> None:
        """Stop process `pid`, cut the power of the file system, and kill the process.

        The caller waits until the process has ended, and then calls `restore`.
        """
        share = choose.choice((0.0, 0.5, 0.9))
        descriptor = os.open(self.mount_point, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.kill(pid, signal.SIGSTOP)
            wait_stopped(pid)
            if share:
                self._write_back(choose, share)
            fcntl.ioctl(descriptor, _SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
            os.kill(pid, signal.SIGKILL)
        finally:
            os.close(descriptor)

    def _write_back(self, choose: random.Random, share: float) -> None:
        """Write a share of the dirty pages to the device. Unlike a sync, this writes no metadata."""
        for path in sorted(self.mount_point.rglob("*")):
            if path.suffix not in _WRITTEN_BACK:
                continue
            with path.open("rb") as file:
                for position in range(0, path.stat().st_size, _PAGE_BYTES):
                    if choose.random() < share:
                        sync_file_range(file.fileno(), position, _PAGE_BYTES)

    def restore(self) -> None:
        """Mount the file system again as the power cut left it."""
        self.unmount()
        self.mount()


def sync_file_range(descriptor: int, position: int, length: int) -> None:
    """Write dirty pages back and wait until that is done. Python doesn't offer this system call."""
    if _LIBC.sync_file_range(descriptor, ctypes.c_int64(position), ctypes.c_int64(length), _WRITE_AND_WAIT):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def wait_stopped(pid: int) -> None:
    """Wait until no thread of a process that received SIGSTOP can run another instruction of its program.

    A thread that waits for the disk (state D) can't: it handles the signal before it returns from the kernel.
    """
    deadline = time.monotonic() + 10
    while not set(_thread_states(pid)) <= {"T", "D", "Z"}:
        assert time.monotonic() < deadline, f"process {pid} did not stop: {_thread_states(pid)}"


def _thread_states(pid: int) -> list[str]:
    stats = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has just ended
            stats.append((task / "stat").read_text(encoding="utf-8", errors="replace"))
    return [stat.rpartition(")")[2].split()[0] for stat in stats]  # the process name before it may contain spaces
