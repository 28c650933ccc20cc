"""Let a command delete its unfinished files when a signal stops it."""

import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType


@contextmanager
def interrupted_by_signals() -> Iterator[None]:
    """Treat SIGTERM, as from systemd, and SIGHUP, as from a closed terminal, like Ctrl-C."""
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():  # only the main thread may set signal handlers
            for number in (signal.SIGTERM, signal.SIGHUP):
                if signal.getsignal(number) == signal.SIG_DFL:  # under nohup, SIGHUP must stay ignored
                    signal.signal(number, _interrupt)
                    stack.callback(signal.signal, number, signal.SIG_DFL)
        yield


def _interrupt(number: int, _frame: FrameType | None) -> None:
    # A second signal would interrupt the deletion. Both the shell and the kernel send SIGHUP when a terminal closes.
    signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


@contextmanager
def noting_stop_signals() -> Iterator[list[int]]:
    """Collect Ctrl-C, SIGTERM and SIGHUP in a list that the command polls, so that none interrupts its cleanup."""
    received: list[int] = []
    with ExitStack() as stack:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            is_under_nohup = number == signal.SIGHUP and signal.getsignal(number) == signal.SIG_IGN
            if not is_under_nohup:
                earlier = signal.signal(number, lambda arrived, _frame: received.append(arrived))
                stack.callback(signal.signal, number, earlier)
        yield received
