"""`highway pub`, `sub` and `fetch` over TLS."""

import subprocess
import sys
from pathlib import Path

import pytest

from highway.cli.console.exits import Exit
from tests.harness.broker_process import ROOT
from tests.harness.certificates import Authority
from tests.harness.timing import PATIENCE_S

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("broker")]


def highway(*words: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "highway", *map(str, words)]
    return subprocess.run(command, cwd=ROOT, check=False, capture_output=True, text=True, timeout=PATIENCE_S)


def test_publish_subscribe_and_fetch(ports: dict[str, int], authority: Authority) -> None:
    secure = ["-p", ports["secure"], "--cafile", authority.cafile]
    own = authority.client("command")
    mutual = ["-p", ports["mutual"], "--cafile", authority.cafile, "--cert", own.certfile, "--key", own.keyfile]
    assert highway("pub", *secure, "-t", "safe/command", "-m", "hello").returncode == 0
    got = highway("sub", *mutual, "-t", "safe/command", "--from", "-1", "-C", "1", "-v")
    assert (got.returncode, got.stdout) == (0, "safe/command hello\n")
    combined = [*secure, "--cert", own.both]  # the broker doesn't ask for it
    got = highway("fetch", "safe/command", "0", *combined)
    assert (got.returncode, got.stdout) == (0, "hello")


def test_a_broker_with_an_unknown_certificate_is_rejected(ports: dict[str, int], tmp_path: Path) -> None:
    strangers = Authority(tmp_path / "strangers")
    got = highway("pub", "-p", ports["secure"], "--cafile", strangers.cafile, "-t", "a", "-m", "x")
    assert got.returncode == Exit.FAILURE
    assert f"the certificate of 127.0.0.1:{ports['secure']} is invalid: " in got.stderr


def test_wrong_connection_options_are_reported_at_once(ports: dict[str, int], authority: Authority) -> None:
    trust = ["--cafile", authority.cafile]
    for words, text in {
        ("-p", ports["secure"]): "the broker closed it without an answer to CONNECT",  # no TLS here, TLS there
        ("-p", ports["mutual"], *trust): "the broker closed it without an answer to CONNECT",  # no certificate
        ("-p", ports["local"], *trust): "is that a TLS port?",
    }.items():
        got = highway("pub", *words, "-t", "a", "-m", "x")
        assert got.returncode == Exit.FAILURE
        assert text in got.stderr
