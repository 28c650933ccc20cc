"""Release 0.11.0 is the centre of a gateway with `send_interval`, and continues that gateway after a rollback."""

from highway.server.reloader import LAST_GOOD
from tests.bridge.conftest import TOPICS, Bridged
from tests.harness.broker_process import BrokerProcess
from tests.harness.log_reader import read_log
from tests.harness.publisher import publish_all
from tests.releases.programs import release_of


def test_a_rollback_sends_the_backlog_unthinned_and_repeats_nothing(tmp_path, release_0_11_0):
    centre = BrokerProcess(tmp_path)
    centre.program = release_0_11_0
    site = Bridged(tmp_path / "gateway", centre.port, topics=[{"from": "plant/#"}])
    metered = site.bridge | {"send_interval": "1d", "topics": [{"from": "plant/#", "send": "latest"}]}
    with centre, site.process as gateway:
        gateway.stop()
        stored_without_keys = (gateway.data / LAST_GOOD).read_text()
        gateway.write_config({"topics": TOPICS, "bridges": {"up": metered}})
        for payloads, end in ([b"1", b"2"], gateway.stop), ([b"3", b"4"], gateway.kill):
            gateway.start()
            site.wait_until_connected()
            publish_all(gateway.port, "plant/power", payloads)
            end()

        gateway.config.write_text(stored_without_keys)
        gateway.program = release_0_11_0
        assert release_of(gateway.start()) == "0.11.0"
        assert site.wait_until_sent()["lost"] == 0
        assert [record.payload for record in read_log(centre.port, "plant/#")] == [b"2", b"3", b"4"]
    assert gateway.lines("ERROR") == []
