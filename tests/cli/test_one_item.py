"""A command for one user or one topic doesn't fetch or search all the others."""

import json

import pytest

from highway import Broker
from highway.cli.clients import admin_socket
from tests.harness.broker_process import SMALL_FILES, wait_until
from tests.harness.http import request
from tests.harness.raw_client import RawClient


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    folder = tmp_path_factory.mktemp("one")
    (folder / "passwd").touch(0o600)
    auth = {"anonymous": True, "password_file": str(folder / "passwd")}
    config = {"data_dir": folder / "data", "listeners": {"local": {"port": 0}}, "auth": auth, "storage": SMALL_FILES}
    with Broker(config) as broker:
        socket = folder / "data" / "admin.sock"
        names = ["Anna", "Annabel", *(f"other-{number}" for number in range(20))]
        assert request(socket, "/api/v1/users", method="POST", body=json.dumps(names).encode()).status == 200
        with RawClient.connected(broker.port, "sensor") as sensor:
            sensor.publish("cold/box", b"5")
        wait_until(lambda: request(socket, "/api/v1/devices").json()["complete"])
        yield folder / "data"


@pytest.fixture
def answers(monkeypatch):
    """The answer to each GET, by its path."""
    found, ask = {}, admin_socket._request

    def noting(data_dir, method, path, content):
        status, body = ask(data_dir, method, path, content)
        if method == "GET":
            found[path.removeprefix("/api/v1/")] = body
        return status, body

    monkeypatch.setattr(admin_socket, "_request", noting)
    return found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "code", "fetched"),
    [("passwd Anna", 0, 2), ("generate Anna", 6, 2), ("generate Anna --replace", 0, 2), ("generate bel", 0, 1)],
)
def test_a_secret_for_one_user_fetches_only_similar_names(typed, code, fetched, data, answers, highway):
    assert highway("users", *typed.split(), "--stored", "--data-dir", data).code == code
    assert [len(users) for users in answers.values()] == [fetched]


def test_the_mute_of_a_known_topic_searches_nothing(data, answers, highway):
    result = highway("alarms", "mute", "cold/box", "--for", "1h", "--data-dir", data)
    assert (result.code, result.err) == (0, "")
    assert list(answers) == ["devices?topic=cold%2Fbox"]
