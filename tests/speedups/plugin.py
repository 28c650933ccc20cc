"""The plugin that keeps a run with compiled code honest.

It skips the tests with the mark `interpreted`. Any other test fails if it patches compiled code in vain, or counts what
the interpreter executes. With `--compiled`, the run fails unless the build is in use, from its start to its end.
"""

import pkgutil
import sys
from pathlib import Path
from unittest import mock

import pytest

from highway import speedups

REMEDY = 'do without, or add @pytest.mark.interpreted("why") and let another test cover the compiled code'
TESTS = str(Path(__file__).parents[1])


def pytest_addoption(parser):
    parser.addoption("--compiled", action="store_true", help="fail unless the tests run the compiled code")


def pytest_configure(config):
    reason = speedups.why_unused()
    if reason and config.option.compiled:
        raise pytest.UsageError(f"--compiled: the compiled code is not in use, because {reason}")
    if not reason:
        guards = pytest.MonkeyPatch()
        config.add_cleanup(guards.undo)
        guard(guards)


def pytest_sessionstart(session):
    session.build = speedups.build_name() if session.config.option.compiled else None


def pytest_sessionfinish(session):
    if session.build and session.build != speedups.build_name():
        pytest.exit("the source was edited during the run, so later processes were interpreted", returncode=1)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    mark = item.get_closest_marker("interpreted")
    if mark is None:
        return
    if not mark.args or "interpreted" not in item.path.read_text("utf-8"):
        pytest.fail('write @pytest.mark.interpreted("why") in the file of the test, where `--part` looks for it')
    if not speedups.why_unused():
        pytest.skip("runs only with HIGHWAY_NO_SPEEDUPS=1")


def guard(guards):
    """Put the checks before `monkeypatch`, `unittest.mock` and the hooks of the interpreter."""
    set_attribute, start_patch = pytest.MonkeyPatch.setattr, mock._patch.__enter__

    def checked_setattr(self, target, *arguments, **keywords):
        if isinstance(target, str):
            path, _, name = target.rpartition(".")
            check_patch(pkgutil.resolve_name(path), name)
        else:
            check_patch(target, arguments[0] if arguments else keywords["name"])
        set_attribute(self, target, *arguments, **keywords)

    def checked_start(self):
        check_patch(self.getter(), self.attribute)
        return start_patch(self)

    guards.setattr(mock._patch, "__enter__", checked_start)
    for name in ("settrace", "setprofile"):
        guards.setattr(sys, name, checked_hook(getattr(sys, name)))
    guards.setattr(pytest.MonkeyPatch, "setattr", checked_setattr)


def check_patch(target, name):
    home = target.__name__ if isinstance(target, type(sys)) else getattr(target, "__module__", None)
    if not isinstance(home, str) or home not in speedups.COMPILED:
        return
    from tests.speedups.patches import is_in_vain  # it reads the source, which most runs don't need

    if is_in_vain(target, name):
        pytest.fail(f"compiled code ignores a patch of {name} in {target!r}; {REMEDY}")


def checked_hook(set_hook):
    def checked(function):
        if function is not None and sys._getframe(1).f_code.co_filename.startswith(TESTS):  # not a debugger
            pytest.fail(f"sys.{set_hook.__name__} doesn't see compiled code; {REMEDY}")
        set_hook(function)

    return checked
