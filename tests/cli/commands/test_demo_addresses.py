"""`highway demo` takes `--listen` and `--http`."""

import socket
import subprocess

import psutil
import pytest

from tests.harness.broker_process import free_port
from tests.harness.commands import highway
from tests.harness.demo_process import running_demo
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow


def test_the_demo_listens_where_it_is_told_and_its_suggested_command_works(tmp_path):
    mqtt, http = free_port(), free_port()
    with running_demo(tmp_path, options=["--listen", f"127.0.0.2:{mqtt}", "--http", f"127.0.0.1:{http}"]) as demo:
        demo.wait_for("The demo is ready")
        sockets = psutil.Process(demo.process.pid).net_connections()
        assert {one.laddr for one in sockets if one.status == "LISTEN"} == {("127.0.0.2", mqtt), ("127.0.0.1", http)}
        assert demo.http_port == http
        subprocess.check_call(demo.wait_for(r"\n  (.*highway pub .*)\n")[1], shell=True, timeout=PATIENCE_S)
        demo.wait_for("south gets a .* command: water the plants")


def test_a_chosen_port_that_is_taken_is_not_replaced(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        with running_demo(tmp_path, options=["--http", address]) as demo:
            assert demo.process.wait(PATIENCE_S) == 1
    assert address in demo.printed()
    assert list(demo.home.iterdir()) == []


@pytest.mark.parametrize("option", ["--listen", "--http"])
@pytest.mark.parametrize(("address", "why"), [("8080", "write HOST:PORT"), ("0.0.0.0:0", "has no passwords")])
def test_an_invalid_or_open_address_is_refused(option, address, why):
    ran = highway("demo", option, address)
    assert (ran.code, option in ran.err, why in ran.err) == (2, True, True)
