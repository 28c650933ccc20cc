"""Measure work in lines of Python, which don't depend on the load of the machine."""

import sys
from collections.abc import Callable
from types import FrameType


def lines_run(work: Callable[[], object], below: str = "") -> int:
    """Return the number of lines that `work` runs, in the files whose path starts with `below`."""
    count = 0

    def trace(_frame: object, event: str, _arg: object) -> Callable[..., object]:
        nonlocal count
        count += event == "line"
        return trace

    def trace_call(frame: FrameType, _event: str, _arg: object) -> Callable[..., object] | None:
        return trace if frame.f_code.co_filename.startswith(below) else None

    before = sys.gettrace()
    sys.settrace(trace_call)
    try:
        work()
    finally:
        sys.settrace(before)
    return count
