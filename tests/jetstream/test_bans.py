"""Bans in a cluster."""

from tests.harness.access import SiteBroker, add_users, return_code
from tests.harness.broker_process import wait_until


def test_a_ban_at_one_node_applies_to_the_others(server, tmp_path):
    storage = {"engine": "jetstream", "servers": [server.url], "replicas": 1}
    for name in ("one", "two"):
        (tmp_path / name).mkdir()

    def answer(node):
        with node.dial() as client:
            return return_code(client)

    with SiteBroker(tmp_path / "one", storage=storage) as one, SiteBroker(tmp_path / "two", storage=storage) as two:
        with two.client("device") as device:
            assert one.run("ban", "address", "127.0.0.0/8").code == 0
            device.expect_closed()
        assert answer(two) == 5
        assert one.run("ban", "rm", "address", "127.0.0.0/8").code == 0
        wait_until(lambda: answer(two) == 0)


def test_another_node_gives_a_client_id_only_to_a_client_with_a_claim_to_it(server, tmp_path):
    storage = {"engine": "jetstream", "servers": [server.url], "replicas": 1}
    users = add_users(tmp_path / "passwd", "sensor", "stolen")
    settings = {"storage": storage, "auth": {"anonymous": True, "password_file": str(tmp_path / "passwd")}}
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
    with SiteBroker(tmp_path / "one", **settings) as one, SiteBroker(tmp_path / "two", **settings) as two:
        with (
            one.client("online", **users["sensor"]) as sensor,
            one.client("taken", clean=False, **users["stolen"]) as stolen,
        ):
            for client_id, login in (("online", users["stolen"]), ("online", {}), ("taken", users["sensor"])):
                with two.dial() as client:
                    assert return_code(client, client_id, **login) == 2
            sensor.ping()
            assert two.run("ban", "user", "stolen").code == 0
            stolen.expect_closed()
        with two.client("taken", clean=False, **users["sensor"]) as sensor:
            assert not sensor.session_present
