"""The directory of one log disappears under the real broker, and comes back."""

from tests.crash.crash_broker import CrashBroker
from tests.harness import packets
from tests.harness.broker_process import wait_until
from tests.harness.http import request
from tests.harness.log_reader import read_log
from tests.harness.publisher import publish_all
from tests.harness.raw_client import RawClient


def test_a_stopped_log_shows_in_readyz_while_the_others_go_on(tmp_path):
    topics = [{"topic": f"{name}/#", "log": name, "durability": "SAFE"} for name in "ab"]
    storage = {"checkpoint_interval": "100ms", "reaper_interval": "200ms", "journal_file_bytes": "1MiB"}
    broker = CrashBroker(tmp_path, topics=topics, storage=storage).start()

    def is_stopped():
        answer = request(broker.data / "admin.sock", "/readyz")
        assert answer.status == 200
        return b"log a is stopped" in answer.body

    try:
        publish_all(broker.port, "a/1", [b"first"])
        broker.stop()
        broker.start()
        (directory,) = broker.data.glob("logs/a-*")
        directory.rename(tmp_path / "aside")
        publish_all(broker.port, "a/1", [b"second"])
        wait_until(is_stopped, what="the log to stop")
        with RawClient.connected(broker.port, "refused") as client:
            client.socket.sendall(packets.publish("a/1", b"refused", qos=1, packet_id=1))
            assert client.expect_closed() == []
        publish_all(broker.port, "b/1", [b"other"])
        (tmp_path / "aside").rename(directory)
        wait_until(lambda: not is_stopped(), what="the log to continue")
        assert [record.payload for record in read_log(broker.port, "a/#")] == [b"first", b"second"]
        assert not broker.lines("Traceback")
    finally:
        broker.kill()
