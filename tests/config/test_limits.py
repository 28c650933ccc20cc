import re
from pathlib import Path

import pytest

from highway.broker.access.token_bucket import Rate, TokenBucket
from highway.broker.settings import BrokerSettings
from highway.config.schema import LimitsSection

SOURCES = Path(__file__).parents[2] / "highway"


@pytest.mark.slow
def test_limits_are_counted_by_their_keys_in_the_configuration():
    code = "".join(path.read_text("utf-8") for path in SOURCES.rglob("*.py"))
    assert set(re.findall(r'(?:\.limited\[|\blimit = )"(\w+)"', code)) <= set(LimitsSection.model_fields)


def test_limits_can_be_written_and_read_again():
    written = {
        "max_connections_per_address": 7,
        "publish_rate": "1000/s",
        "publish_bytes": "64KiB/m",
        "reconnect_rate": "unlimited",
        "connect_timeout": "1500ms",
        "max_connect_packet": "2KiB",
        "max_retained_bytes": "0B",
        "max_keep_alive": "30s",
    }
    limits = LimitsSection(**written)
    settings = BrokerSettings(**limits.values_for(BrokerSettings))
    assert settings.publish_rate == Rate(1000, 1)
    assert settings.reconnect_rate is None
    again = limits.model_dump()
    assert {key: again[key] for key in written} == {**written, "connect_timeout": "1s500ms"}


@pytest.mark.parametrize("text", ["0/s", "1000001/s"])
def test_a_rate_out_of_range_is_refused(text):
    with pytest.raises(ValueError, match="out of range: 1/h to 1000000/s or unlimited"):
        LimitsSection(reconnect_rate=text)


def test_a_token_bucket_allows_a_burst_and_then_its_rate():
    bucket = TokenBucket(Rate(60, 60), 100.0)
    assert bucket.take(60, 100.0) == 0.0
    assert bucket.take(5, 100.0) == pytest.approx(5.0)
    assert bucket.take(0, 103.0) == pytest.approx(2.0)
    assert bucket.take(0, 105.0) == 0.0
    assert bucket.left(164.0) == pytest.approx(59.0)
    assert bucket.left(165.0) == 60.0
    assert bucket.left(10_000.0) == 60.0
