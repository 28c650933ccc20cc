"""The steps of "After restoring the central broker" in docs/sinks.md, with its own statements."""

import re
import shutil
import time
from pathlib import Path

import pytest

from highway.foundations.log_lines import rfc3339
from tests.bridge.conftest import Bridged
from tests.harness.commands import highway
from tests.harness.databases import Influxdb, Postgresql
from tests.harness.fault_proxy import FaultProxy

GUIDE = Path(__file__).parents[2] / "docs" / "sinks.md"


@pytest.mark.slow
def test_the_guide_leaves_each_reading_once_in_both_databases(new_sink, tmp_path):
    for_postgresql, for_influxdb = re.findall("DELETE FROM .*", GUIDE.read_text())
    with Postgresql() as postgresql, Influxdb() as influxdb:
        centre = new_sink(influxdb={"url": influxdb.url})
        sink = {"topics": ["site7/#"], "columns": {"n": {"type": "integer"}}}
        table = {"url": postgresql.url, "password": {"file": str(postgresql.password)}, "table": "readings"}
        sinks = {"up": {**sink, "influxdb": {"url": influxdb.url}}, "table": {**sink, "postgresql": table}}
        centre.process.write_config({"topics": [{"topic": "site7/#", "log": "site7"}], "sinks": sinks})
        centre.command("reload", group=())

        def measure(numbers):
            with gateway.process.client("meter") as meter:
                for number in numbers:
                    meter.publish("plant/meter", b'{"n": %d}' % number)

        def stored():
            """Return the readings in both databases, once the sinks have caught up."""
            gateway.wait_until_sent()
            centre.wait_for(lambda _: not re.search(r'"lag_records": ?[1-9]', centre.command("list", "--json")))
            rows = postgresql.query("SELECT n FROM readings ORDER BY n")
            return [n for (n,) in rows], sorted(n for _, n in influxdb.query("SELECT n FROM site7"))

        with FaultProxy(centre.process.port) as link:
            gateway = Bridged(tmp_path / "gateway", link.port)
            gateway.process.start()
            try:
                gateway.wait_until_connected()
                measure(range(5))
                since = rfc3339(int(time.time() * 1000))
                measure(range(5, 10))
                stored()
                centre.command("create", str(tmp_path / "backup"), group=("backup",))
                measure(range(10, 20))
                assert stored() == (list(range(20)),) * 2
                centre.process.kill()
                shutil.rmtree(centre.process.data)
                measure(range(20, 25))

                printed = highway("backup", "restore", tmp_path / "backup", centre.process.data)[1].decode()
                assert "sinks write them twice" in printed
                (last_offset,) = re.findall(r"log site7: offsets 0\.\.(\d+)", printed)
                postgresql.query(for_postgresql.replace("81232", last_offset))
                influxdb.query(for_influxdb.replace("2026-12-21T05:00:00Z", since))
                centre.process.start()
                centre.command("seek", "up", "--to", since, group=("sink",))
                gateway.command("seek", "up", "--to", since)
                assert stored() == (list(range(25)),) * 2
            finally:
                gateway.process.kill()
