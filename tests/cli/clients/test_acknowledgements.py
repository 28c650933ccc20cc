"""`sub` acknowledges only what it has printed, and makes sure that the broker reads its acknowledgements."""

import contextlib
import io
import itertools
import json
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from highway.cli.clients import mqtt_client
from highway.cli.clients.mqtt_client import CommandClient, ConnectOptions
from highway.cli.console.exits import CommandError, Exit
from highway.cli.main import run
from tests.harness import packets5
from tests.harness.broker_process import BrokerProcess
from tests.harness.publisher import publish_all
from tests.harness.raw_client import PUBREC, PUBREL
from tests.harness.raw_client5 import RawClient5
from tests.harness.timing import PATIENCE_S

_NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    folder = tmp_path_factory.mktemp("acknowledgements")
    with BrokerProcess(folder, groups={"workers": {"topic": "jobs/#"}}) as running:
        yield running


@pytest.fixture
def name():
    """A client id and topic that no other test uses."""
    return f"cron{next(_NUMBERS)}"


def numbers(count):
    return [b"%d" % number for number in range(count)]


def leave_waiting(broker, name, count, qos=1):
    with broker.client(name, clean=False) as client:
        client.subscribe((name, qos))
        client.disconnect()
    with broker.client(f"{name}-office") as office:
        for payload in numbers(count):
            office.publish(name, payload, qos=qos)


def job(broker, name, *words):
    return ["sub", "-p", str(broker.port), "-c", "-i", name, "-q", "1", "-t", name, "-W", str(PATIENCE_S), *words]


@pytest.mark.slow
def test_runs_with_a_count_print_each_waiting_message_once(highway, broker, name):
    leave_waiting(broker, name, 15)
    for first in 0, 5, 10:
        ran = highway(*job(broker, name, "-C", "5"))
        assert (ran.code, ran.out.encode().split(), ran.err) == (0, numbers(15)[first : first + 5], "")
    with broker.client(name, clean=False) as client:
        assert client.waiting_messages() == []


def test_a_backlog_that_precedes_the_suback_may_take_longer_than_the_time_out(broker, name, monkeypatch):
    """Otherwise, no run on a slow link would ever print a message."""
    leave_waiting(broker, name, 100)
    options = ConnectOptions("127.0.0.1", broker.port, None, None, name)
    with CommandClient(options, clean_session=False) as client:
        ten_seconds_each = SimpleNamespace(monotonic=lambda: 10 * len(client._messages))
        with monkeypatch.context() as patches:
            patches.setattr(mqtt_client, "time", ten_seconds_each)
            client.request(name, qos=1)
        assert [message.payload for message in client.messages(PATIENCE_S, 100)] == numbers(100)


@pytest.mark.parametrize("error", [OSError("no space"), KeyboardInterrupt()], ids=["full", "ctrl-c"])
def test_a_message_that_was_not_printed_still_waits(broker, name, error):
    class TwoLines(io.BytesIO):
        def write(self, data):
            if self.getvalue().count(b"\n") == 2:
                raise error
            return super().write(data)

    leave_waiting(broker, name, 5)
    with contextlib.redirect_stdout(io.TextIOWrapper(TwoLines())):
        run(job(broker, name))
    with broker.client(name, clean=False) as client:
        assert [message.payload for message in client.waiting_messages()] == numbers(5)[2:]


@pytest.mark.parametrize(("limit_s", "count"), [(PATIENCE_S, 10), (PATIENCE_S, 11), (0, 11)])
def test_a_backlog_that_outlasts_its_connection_is_printed_and_ends_with_an_error(broker, name, limit_s, count):
    leave_waiting(broker, name, 10)
    printed = []
    with CommandClient(ConnectOptions("127.0.0.1", broker.port, None, None, name), clean_session=False) as client:
        client.request(name, qos=1)
        client._client.socket().shutdown(socket.SHUT_RDWR)
        with pytest.raises(CommandError, match="lost the connection"):
            printed.extend(message.payload for message in client.messages(limit_s, count))
    assert printed == numbers(10)


@pytest.mark.slow
def test_runs_with_a_count_repeat_no_job_of_a_group(highway, broker):
    publish_all(broker.port, "jobs/print", numbers(300))
    words = ("sub", "-p", broker.port, "-q", 1, "-t", "$share/workers/jobs/#", "-C", 3, "-W", PATIENCE_S)
    printed = "".join(highway(*words).out for _ in range(10))
    assert sorted(map(int, printed.split())) == list(range(30))


@pytest.mark.slow
def test_copies_of_a_retained_message_do_not_pile_up(highway, broker, name):
    for value in range(6):
        assert highway("pub", "-p", broker.port, "-t", name, "-r", "-m", value).code == 0
        printed = [highway(*job(broker, name, "-C", "1")).out for _ in range(2)]
    assert printed[-1] == "5\n"


def test_the_pubrels_of_an_earlier_connection_are_answered(highway, broker, name):
    leave_waiting(broker, name, 1, qos=2)
    with RawClient5(broker.port) as earlier:
        earlier.auto_ack = False
        earlier.login(name, clean_start=False, session_expiry_interval=600)
        earlier.send(packets5.ack(PUBREC, earlier.message().packet_id))
        earlier.expect(PUBREL)
    publish_all(broker.port, name, [b"new"])
    assert highway(*job(broker, name, "-C", "1")).out == "new\n"
    with broker.client(name, clean=False) as client:
        client.send(b"\xc0\0")
        assert client.read_packet() == (0xD0, b""), "a PUBREL would precede the PINGRESP"


@pytest.mark.parametrize("qos", [[], ["-q", 2]], ids=["default", "qos-2"])
def test_a_session_keeps_what_a_run_has_not_printed(highway, broker, name, qos):
    words = ["sub", "-p", broker.port, "-c", "-i", name, "-t", name, *qos]
    assert highway("pub", "-p", broker.port, "-t", name, "-r", "-m", "first").code == 0
    assert highway(*words, "-C", 1, "-W", PATIENCE_S).out == "first\n"  # creates the session
    with broker.client(f"{name}-office") as office:
        for payload in numbers(10):
            office.publish(name, payload, qos=2)
    ran = highway(*words, "-C", 3, "-W", PATIENCE_S)
    assert (ran.code, ran.out.encode().split(), ran.err) == (0, numbers(3), "")
    with broker.client(name, clean=False) as client:
        assert [message.payload for message in client.waiting_messages() if not message.retain] == numbers(10)[3:]


@pytest.mark.parametrize(
    ("words", "qos"),
    [
        ("-t {name}", 0),
        ("-t {name} -q 2", 2),
        ("-t {name} -c -i {name} -q 0", 0),
        ("-t $share/other/{name}", 1),
        ("-t $share/other/{name} -q 2", 1),
    ],
)
def test_only_a_session_or_a_group_changes_the_qos(highway, broker, name, words, qos):
    assert highway("pub", "-p", broker.port, "-t", name, "-q", 2, "-m", "job").code == 0
    options = ["-p", broker.port, "--from", "earliest", "-C", 1, "-W", PATIENCE_S, "--json"]
    ran = highway("sub", *options, *words.format(name=name).split())
    assert json.loads(ran.out)["qos"] == qos


@pytest.mark.parametrize(
    ("words", "warns"),
    [
        ("-c -i gone -t none -q 0 -C 1", True),
        ("-t $share/other/none -q 0 -C 1", True),
        ("-c -i gone -t none -C 1", False),
        ("-t $share/other/none -q 2 -C 1", False),
        ("-c -i gone -t none -q 0", False),
        ("-t none -q 0 -C 1", False),
    ],
)
def test_a_count_that_loses_waiting_messages_gets_a_warning(highway, broker, words, warns):
    ran = highway("sub", "-p", broker.port, "-W", 0.05, *words.split())
    assert (ran.code, "use -q 1" in ran.err) == (Exit.TIME_OUT, warns)


def test_the_wait_for_a_frozen_broker_ends(broker, name, monkeypatch):
    monkeypatch.setattr(mqtt_client, "_CLOSE_S", 0.1)
    leave_waiting(broker, name, 1)
    try:
        with CommandClient(ConnectOptions("127.0.0.1", broker.port, None, None, name), clean_session=False) as client:
            assert len(list(client.messages(PATIENCE_S, count=1))) == 1
            broker.process.send_signal(signal.SIGSTOP)
            started = time.monotonic()
        assert time.monotonic() - started < PATIENCE_S
    finally:
        broker.process.send_signal(signal.SIGCONT)


def test_pub_does_not_wait_for_the_broker_to_close(monkeypatch):
    monkeypatch.setattr(mqtt_client, "_CLOSE_S", 2 * PATIENCE_S)
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        server.settimeout(PATIENCE_S)
        running = pool.submit(run, ["pub", "-p", str(server.getsockname()[1]), "-q", "0", "-t", "a", "-m", "1"])
        with server.accept()[0] as connection:
            connection.recv(1000)
            connection.sendall(b"\x20\x03\0\0\0")  # CONNACK
            assert running.result(PATIENCE_S) == 0
