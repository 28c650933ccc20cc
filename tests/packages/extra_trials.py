"""A trial for each extra: it uses the extra's feature once, from end to end. `check_extras.py` runs them."""

import json
import struct
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import cbor2
import msgpack
import pyarrow.parquet as pq

from tests.harness import sparkplug
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.databases import Postgresql
from tests.harness.issuer import token_by_pyjwt
from tests.harness.protobuf_types import descriptor_set
from tests.harness.publisher import publish_all
from tests.jetstream.processes import storage_of
from tests.jetstream.server import NatsServer
from tests.sinks.conftest import secret_file
from tests.sinks.kafka.clusters import MockCluster
from tests.sinks.servers import WebServer

TOPICS = [{"topic": "plant/#", "log": "plant", "fields": ["temp"]}, {"topic": "raw/#", "log": "raw"}]
READING = b'{"temp": 21.5}'


class Installation:
    """Highway in an environment of its own, with a folder for its files."""

    def __init__(self, python: Path, folder: Path) -> None:
        self.folder = folder
        self._program = [str(python), "-I", "-m", "highway"]  # -I hides the source tree

    def broker(self, topics: list[dict[str, Any]] = TOPICS, **settings: Any) -> BrokerProcess:
        broker = BrokerProcess(self.folder, topics=topics, **settings)
        broker.program = self._program
        return broker

    def run(self, *words: str) -> str:
        """Run a command for the broker, and return its output."""
        return subprocess.check_output([*self._program, *words, "-c", "highway.yaml"], cwd=self.folder, text=True)


Trial = Callable[[Installation], None]
TRIALS: dict[str, Trial] = {}


def trial_of(extra: str) -> Callable[[Trial], Trial]:
    return lambda trial: TRIALS.setdefault(extra, trial)


def unpacked_temp(broker: BrokerProcess, topic: str, payload: bytes) -> float:
    """Publish a payload, and return the first `temp` among the readings that an `unpack` sink makes of it."""
    with broker.client("reader") as reader:
        reader.subscribe(("plant/#", 1))
        publish_all(broker.port, topic, [payload])
        while "temp" not in (reading := json.loads(reader.message().payload)):
            pass
        return reading["temp"]


def unpack_one(highway: Installation, payload: bytes, **keys: str) -> None:
    with highway.broker(sinks={"up": {"topics": ["raw/#"], "unpack": {"to": "plant/a", **keys}}}) as broker:
        assert unpacked_temp(broker, "raw/a", payload) == 21.5


@trial_of("cbor")
def unpack_cbor(highway: Installation) -> None:
    unpack_one(highway, cbor2.dumps({"temp": 21.5}), format="cbor")


@trial_of("jetstream")
def store_a_message_on_nats(highway: Installation) -> None:
    with ExitStack() as stack:
        server = NatsServer()
        stack.callback(server.end)
        broker = stack.enter_context(highway.broker(storage=storage_of(server)))
        publish_all(broker.port, "plant/a", [READING])
        with broker.client("reader") as reader:
            reader.subscribe(("$replay/earliest/plant/#", 1))
            assert reader.message().payload == READING


@trial_of("jwt")
def log_in_with_amqtts_plugin(highway: Installation) -> None:
    secret = "a shared secret of thirty-two bytes"
    options = {"secret_key": secret_file(highway.folder / "key", secret), "user_claim": "sub"}
    token = token_by_pyjwt({"sub": "anna"}, secret)
    with (
        highway.broker(auth={"plugins": {"amqtt.contrib.jwt.UserAuthJwtPlugin": options}}) as broker,
        broker.client("app", username="anna", password=token) as client,
    ):
        client.ping()


@trial_of("kafka")
def write_a_record(highway: Installation) -> None:
    with closing(MockCluster()) as cluster:
        cluster.create_topic("readings")
        target = {"servers": cluster.servers, "topic": "readings"}
        with highway.broker(sinks={"lake": {"topics": ["plant/#"], "kafka": target}}) as broker:
            publish_all(broker.port, "plant/a", [READING])
            wait_until(lambda: [one.value() for one in cluster.records("readings")] == [READING], what="the record")


@trial_of("msgpack")
def unpack_msgpack(highway: Installation) -> None:
    unpack_one(highway, msgpack.packb({"temp": 21.5}), format="msgpack")


@trial_of("notify")
def send_a_notification(highway: Installation) -> None:
    with WebServer() as web:
        urls = secret_file(highway.folder / "urls", f"json://{web.address}")
        with highway.broker(sinks={"phone": {"topics": ["raw/#"], "notify": {"urls": urls}}}) as broker:
            publish_all(broker.port, "raw/bell", [b"ding dong"])
            wait_until(lambda: any(b"ding dong" in one.body for one in web.taken), what="the notification")


@trial_of("parquet")
def export_a_parquet_file(highway: Installation) -> None:
    with highway.broker() as broker:
        publish_all(broker.port, "plant/a", [READING])
        highway.run("export", "parquet", "plant/a", "-o", "a.parquet")
    assert pq.read_table(highway.folder / "a.parquet")["temp"].to_pylist() == [21.5]


@trial_of("postgresql")
def write_a_row(highway: Installation) -> None:
    with Postgresql() as database:
        target = {"url": database.url, "password": {"file": str(database.password)}, "table": "readings"}
        with highway.broker(sinks={"db": {"topics": ["plant/#"], "postgresql": target}}) as broker:
            publish_all(broker.port, "plant/a", [READING])
            wait_until(lambda: database.query("SELECT 1 FROM pg_tables WHERE tablename = 'readings'"), what="the table")
            wait_until(lambda: database.query("SELECT temp FROM readings") == [(21.5,)], what="the row")


@trial_of("protobuf")
def unpack_protobuf(highway: Installation) -> None:
    (highway.folder / "farm.desc").write_bytes(descriptor_set({"Reading": ["float temp"]}))
    payload = b"\x0d" + struct.pack("<f", 21.5)
    unpack_one(highway, payload, format="protobuf", descriptors="farm.desc", message="farm.Reading")


@trial_of("query")
def answer_a_query(highway: Installation) -> None:
    with highway.broker() as broker:
        publish_all(broker.port, "plant/a", [READING])
        # DuckDB imports further libraries for some types, such as timestamps with a zone.
        assert "21.5" in highway.run("query", "--topic", "plant/a", "SELECT time, temp FROM readings")


@trial_of("sparkplug")
def unpack_a_birth_certificate(highway: Installation) -> None:
    sink = {"topics": ["spBv1.0/#"], "unpack": {"format": "sparkplug", "to": "plant/{group}/{node}/{device}"}}
    birth = sparkplug.payload(sparkplug.metric("temp", sparkplug.DOUBLE, 21.5), seq=0, bd_seq=1)
    with highway.broker([*TOPICS, {"topic": "spBv1.0/#"}], sinks={"edge": sink}) as broker:
        assert unpacked_temp(broker, "spBv1.0/hall/NBIRTH/plc", birth) == 21.5
