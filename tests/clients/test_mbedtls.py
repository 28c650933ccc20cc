"""A device with mbedTLS logs in with the certificates that `config init --network` and the access guide create.

mbedTLS 2, like BearSSL, ignores the IP entries of a certificate, and compares even an address only with its DNS names.
"""

import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.clients.conftest import CLIENTS
from tests.harness import packets
from tests.harness.broker_process import PROGRAM
from tests.harness.guides import ROOT, blocks, commands_of, section
from tests.harness.network_site import on_loopback, secrets_in, serving, steps_in
from tests.harness.timing import PATIENCE_S

NAME, ADDRESS = "broker.example", "192.0.2.10"  # only compared with the certificate; the device connects to loopback
ACCEPTED = bytes.fromhex("20020000")


@pytest.fixture(scope="module")
def device(tmp_path_factory):
    if not (shutil.which("gcc") and Path("/usr/include/mbedtls/ssl.h").exists()):
        pytest.skip("gcc or mbedTLS is not installed (Debian: gcc libmbedtls-dev)")
    program = tmp_path_factory.mktemp("mbedtls") / "device"
    libraries = ["-lmbedtls", "-lmbedx509", "-lmbedcrypto"]
    subprocess.run(["gcc", CLIENTS / "mbedtls_device.c", "-o", program, *libraries], check=True, timeout=PATIENCE_S)
    return program


def create_certificate_by_hand(folder):
    if not shutil.which("openssl"):
        pytest.skip("openssl is not installed")
    steps = section((ROOT / "docs/access.md").read_text("utf-8"), "Set up a site by hand")
    command, _ = commands_of(blocks(steps, "console")[0])[0]
    subprocess.run(shlex.split(command.removeprefix("sudo ")), cwd=folder, check=True, timeout=PATIENCE_S)


@pytest.fixture(scope="module", params=["config init", "by hand"])
def log_in(request, device, tmp_path_factory):
    """A function that logs in at a running site, and expects the certificate to name a host."""
    folder = tmp_path_factory.mktemp("site")
    init = [*PROGRAM, "config", "init", "--network", NAME, "--network", ADDRESS]
    printed = subprocess.check_output(init, cwd=folder, text=True, timeout=PATIENCE_S)
    if request.param == "by hand":
        create_certificate_by_hand(folder)
    environment = on_loopback()
    connect = packets.connect("north", username="north", password=secrets_in(printed)["north"].encode())

    def run(host):
        words = [device, environment["HIGHWAY__LISTENERS__SECURE__PORT"], folder / "server.pem", host]
        return subprocess.run(words, input=connect, capture_output=True, check=False, timeout=PATIENCE_S)

    with serving(steps_in(printed)[0].removeprefix("sudo "), folder, environment):
        yield run


@pytest.mark.parametrize("host", [NAME, ADDRESS, "127.0.0.1"])
def test_mbedtls_logs_in_by_name_and_by_address(log_in, host):
    ran = log_in(host)
    assert (ran.stderr, ran.stdout) == (b"", ACCEPTED)


@pytest.mark.parametrize("host", ["other.example", "192.0.2.11"])
def test_mbedtls_refuses_the_certificate_for_another_host(log_in, host):
    ran = log_in(host)
    assert (ran.returncode, ran.stdout) == (1, b"")
    assert b"does not match" in ran.stderr
