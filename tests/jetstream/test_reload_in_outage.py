"""A node can be reloaded while its NATS servers are down, for example to renew a certificate."""

from tests.harness import packets
from tests.harness.broker_process import wait_until
from tests.harness.raw_client import RawClient
from tests.server.health.running_site import Site


def test_a_reload_does_not_wait_for_the_end_of_an_outage(tmp_path, monkeypatch):
    monkeypatch.setattr("highway.server.reloader.STORED_S", 0.1)
    with Site(tmp_path, monkeypatch) as site:
        site.start_as_node()
        with RawClient.connected(site.running.port, "sensor") as sensor:
            site.nats.stop()
            site.callback(site.nats.start)
            sensor.send(packets.publish("meter/1", b"1"))
            wait_until(lambda: site.core.storage.outage)
            site.write(storage=site.config["storage"], limits={"max_inflight": 5})
            assert "limits.max_inflight: 1000 -> 5" in site.command("reload")
