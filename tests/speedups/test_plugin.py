"""A run with compiled code fails where a test, or the run itself, would only seem to check that code."""

import os
import subprocess
import sys
from unittest import mock

import pytest

from highway import speedups
from highway.mqtt import acks, reason_codes, wire
from tests.harness.broker_process import ROOT, BrokerProcess
from tests.harness.line_counter import lines_run
from tests.harness.timing import calls_of
from tests.speedups.plugin import guard

MARKED = """
import pytest
@pytest.mark.interpreted("patches the decoder")
def test_marked(): pass
"""
needs_build = pytest.mark.skipif(bool(speedups.why_unused()), reason="needs the compiled code")


@pytest.fixture
def guarded():
    """The checks read the source, so they also work while it is interpreted."""
    with pytest.MonkeyPatch.context() as guards:
        guard(guards)
        yield


@pytest.mark.slow
@pytest.mark.usefixtures("guarded")
@pytest.mark.parametrize(
    ("target", "name"),
    [
        (wire, "encode_varint"),
        (wire, "MAX_BINARY_BYTES"),
        (wire, "re"),
        (acks, "packet_bytes"),
        (acks, "FieldReader"),
        (wire.FieldReader, "u16"),
        (wire.FieldReader(b"", 0, 0), "u16"),
    ],
    ids=["function", "Final", "module", "imported function", "class", "method", "method of an instance"],
)
def test_a_patch_that_compiled_code_ignores_fails(monkeypatch, target, name):
    with pytest.raises(pytest.fail.Exception, match=f"ignores a patch of {name}"):
        monkeypatch.setattr(target, name, None)
    with pytest.raises(pytest.fail.Exception, match=f"ignores a patch of {name}"), mock.patch.object(target, name):
        pass


@pytest.mark.slow
@pytest.mark.usefixtures("guarded")
def test_a_patch_by_name_is_checked_too(monkeypatch):
    with pytest.raises(pytest.fail.Exception):
        monkeypatch.setattr("highway.mqtt.wire.FieldReader.u16", None)
    with pytest.raises(pytest.fail.Exception):
        mock.patch("highway.mqtt.wire.encode_varint").start()


@pytest.mark.slow
@pytest.mark.usefixtures("guarded")
def test_a_patch_that_takes_effect_is_allowed(monkeypatch):
    monkeypatch.setattr(wire, "FIXED_FLAGS", {reason_codes.PacketType.PINGREQ: 5})
    assert wire.packet_bytes(reason_codes.PacketType.PINGREQ, b"") == b"\xc5\x00"
    for number in (1, 2):
        monkeypatch.setattr(wire.FieldReader, "__hash__", lambda _, number=number: number)
        assert hash(wire.FieldReader(b"", 0, 0)) == number


@pytest.mark.usefixtures("guarded")
@pytest.mark.parametrize("count", [lines_run, calls_of])
def test_counting_the_work_of_the_interpreter_fails(count):
    with pytest.raises(pytest.fail.Exception, match="doesn't see compiled code"):
        count(list)


def run_pytest(folder, *words, **variables):
    (folder / "test_a.py").write_text(MARKED)
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-ptests.speedups.plugin", *words]
    environment = os.environ | {"PYTHONPATH": str(ROOT), **variables}
    return subprocess.run(command, cwd=folder, env=environment, check=False, capture_output=True, text=True)


@pytest.mark.slow
def test_an_interpreted_run_has_the_marked_tests_and_cannot_pass_for_a_compiled_one(tmp_path):
    assert "1 passed" in run_pytest(tmp_path, HIGHWAY_NO_SPEEDUPS="1").stdout
    refused = run_pytest(tmp_path, "--compiled", HIGHWAY_NO_SPEEDUPS="1")
    assert refused.returncode != 0
    assert "the compiled code is not in use, because HIGHWAY_NO_SPEEDUPS is set" in refused.stderr


@pytest.mark.slow
@needs_build
def test_a_compiled_run_skips_the_marked_tests(tmp_path):
    assert "1 skipped" in run_pytest(tmp_path, "--compiled").stdout


@pytest.mark.slow
@needs_build
def test_a_broker_that_does_not_load_the_build_fails_a_compiled_run(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(f"import os; os.environ['{speedups.SWITCH}'] = '1'")
    broker = BrokerProcess(tmp_path)
    broker.fork_server = None
    broker.environment["PYTHONPATH"] = str(tmp_path)
    with pytest.raises(AssertionError, match="the broker is interpreted"):
        broker.start()


@pytest.mark.slow
@needs_build
def test_a_compiled_run_fails_if_the_source_changes_meanwhile(tmp_path):
    (tmp_path / "test_b.py").write_text("from highway import speedups\nspeedups.build_name = lambda: 'built-0'")
    ran = run_pytest(tmp_path, "--compiled")
    assert ran.returncode == 1
    assert "the source was edited during the run" in ran.stdout + ran.stderr
