"""The declarations of the kinds of sinks name things that exist."""

import json
from inspect import iscoroutinefunction
from pkgutil import resolve_name

import pytest

from highway.config.forwarders.sink_kinds import TargetSection
from highway.config.forwarders.sink_urls import KINDS_WITH_URL
from highway.config.forwarders.sinks import KINDS, SinkSection
from highway.config.upgrades import names_in
from highway.foundations.extras import REQUIREMENTS
from highway.sinks.sink import Sink
from highway.sinks.target import MarkedTarget, Target

SECTIONS = {key: section for key, section in SinkSection.subsections().items() if issubclass(section, TargetSection)}


def test_every_target_section_is_declared_and_hides_the_secrets_of_its_url():
    assert SECTIONS.keys() == KINDS.keys()
    assert {key for key, section in SECTIONS.items() if "url" in section.model_fields} == KINDS_WITH_URL


@pytest.mark.parametrize("key", KINDS)
def test_a_declaration_names_existing_code_keys_and_extra(key):
    kind = KINDS[key]
    assert issubclass(resolve_name(f"highway.sinks.{kind.writer}"), Sink | Target | MarkedTarget)
    assert kind.trial is None or iscoroutinefunction(resolve_name(f"highway.sinks.{kind.trial}"))
    assert kind.library is None or key in REQUIREMENTS
    assert set(kind.unused_keys) <= SinkSection.model_fields.keys()


TABLE = {"url": "postgresql://a@db/plant", "table": "readings"}
BUCKET = {"url": "http://influx:8086/write?db=plant"}
TOPIC = {"servers": ["kafka1:9092"], "topic": "readings"}


@pytest.mark.parametrize(
    ("key", "keys", "edit", "is_same"),
    [
        ("postgresql", TABLE, {"url": "postgres://b@db:6432,[::1]/plant?sslmode=require"}, True),
        ("postgresql", TABLE, {"table": "public.readings"}, True),
        ("postgresql", TABLE, {"table": "others"}, False),
        ("postgresql", TABLE, {"url": "postgresql://a@db/test"}, False),
        ("postgresql", TABLE, {"url": "postgresql://a@other/plant"}, False),
        ("postgresql", TABLE, {"url": "postgresql:///plant?host=db"}, True),
        ("postgresql", TABLE | {"url": "postgresql:///plant?host=/a"}, {"url": "postgresql:///plant?host=/b"}, False),
        ("influxdb", BUCKET, {"url": "https://influx/api/v2/write?org=a&bucket=plant", "tags": ["site"]}, True),
        ("influxdb", BUCKET, {"url": "http://influx:8086/write?db=test"}, False),
        ("influxdb", BUCKET, {"measurement": "other"}, False),
        ("http", {"url": "http://app/in?key=1"}, {"url": "https://app:8443/in/?key=2"}, True),
        ("http", {"url": "http://app/in"}, {"url": "http://other/in"}, False),
        ("kafka", TOPIC, {"servers": ["kafka1:9093", "kafka2:9093"], "tls": True}, True),
        ("kafka", TOPIC, {"topic": "others"}, False),
        ("parquet", {"directory": "/archive"}, {"period": "day"}, True),
        ("parquet", {"directory": "/archive"}, {"directory": "/other"}, False),
    ],
)
def test_a_target_is_recognised_by_its_destination_alone(key, keys, edit, is_same):
    before, after = (SECTIONS[key].model_validate(one) for one in (keys, keys | edit))
    assert (before.fingerprint == after.fingerprint) == is_same
    last_good = json.dumps({"topics": [], "sinks": {"old": {"topics": ["#"], key: keys}}})
    assert names_in(last_good, "last-good.yaml")["targets"] == {"old": before.fingerprint}
