"""`sinks:` of the configuration: every option, and mistakes with their places."""

import os
import sys

import pytest

from highway.config.files.yaml_output import to_yaml
from highway.config.sources import Source
from highway.errors import ConfigError

EVERY_OPTION = """\
sinks:
  warehouse:
    topics: ["plant/#"]
    columns:
      speed_kmh: {type: float, required: true}
      latitude: {type: float, field: gps.lat}
    payload: true
    start: latest
    backoff: 1s..1m
    postgresql: {url: "postgresql://highway@db.example/plant", password: {file: secret}, table: metrics.readings}
  archive:
    topics: ["plant/#"]
    parquet: {directory: files, period: day}
  charts:
    topics: ["plant/#"]
    columns: {site: {type: text}}
    influxdb: {url: "http://influx.example:8086/write?db=plant", token: {file: secret}, measurement: plant, tags: [site]}
"""


@pytest.fixture
def load(tmp_path):
    (tmp_path / "secret").write_text("secret\n")
    (tmp_path / "secret").chmod(0o600)

    def load(text):
        (tmp_path / "c.yaml").write_text(text)
        return Source(tmp_path / "c.yaml", environ={}).load()

    return load


def test_every_option_arrives_and_is_written_back(load, tmp_path):
    settings = load(EVERY_OPTION)
    sinks = settings.file.sinks
    assert sinks["warehouse"].columns["latitude"].field == "gps.lat"
    assert sinks["warehouse"].postgresql.password.file == str(tmp_path / "secret")
    assert sinks["charts"].influxdb.token.file == str(tmp_path / "secret")
    assert sinks["archive"].parquet.directory == str(tmp_path / "files")
    assert [sinks[name].has_payload for name in ("warehouse", "archive", "charts")] == [True, True, False]
    written = to_yaml(settings)
    assert load(written).file.sinks == sinks


@pytest.mark.parametrize(
    ("sink", "expected"),
    [
        ("parquet: {directory: a, perod: day}", "5:29: sinks.up.parquet.perod: unknown key; did you mean 'period'?"),
        ("parquet: {directory: a, period: week}", "5:37: sinks.up.parquet.period: 'week' is not a valid value"),
        ("payload: true", "4:5: sinks.up: exactly one of parquet, postgresql, influxdb, http"),
        (
            "influxdb: {url: 'http://a/write', tags: [site]}",
            "5:46: sinks.up.influxdb.tags[0]: 'site' is not in `columns`",
        ),
        (
            "http: {url: 'http://a/in', cafile: secret}",
            "sinks.up.http.cafile: this needs a `url` that begins with https",
        ),
        ("influxdb: {url: 'https://a/write', cafile: secret}", "secret can't be used"),
        ("influxdb: {url: 'influx:8086'}", "5:21: sinks.up.influxdb.url: this is not a URL such as http://"),
        ("influxdb: {url: 'http://a/write?u=x&p=y'}", "5:21: sinks.up.influxdb.url: a URL must not contain a password"),
        ("postgresql: {url: 'postgresql://a:b@c/d', table: t}", "a URL must not contain a password: put the password"),
        ("postgresql: {url: 'postgresql://c/d', table: 'a b'}", "'a b' is not a valid table name: write TABLE or"),
        (
            "postgresql: {url: 'postgresql://c/d', table: t, password: {file: no}}",
            "sinks.up.postgresql.password.file: ",
        ),
        ("columns: {speed: {typ: float}}", "5:23: sinks.up.columns.speed.typ: unknown key; did you mean 'type'?"),
        ("columns: {speed: {type: number}}", "sinks.up.columns.speed.type: 'number' is not a valid value"),
        ("columns: {time: {type: float}}", "5:15: sinks.up.columns.time: 'time' is a column of every sink"),
        ("columns: {a-b: {type: float}}", "5:15: sinks.up.columns.a-b: 'a-b' is not a column name"),
        ("columns: {a: {type: float, field: b..c}}", "sinks.up.columns.a.field: 'b..c' is not a field"),
    ],
)
def test_a_mistake_is_refused_with_its_place(load, tmp_path, sink, expected):
    with pytest.raises(ConfigError) as error:
        load(f"# a sink\nsinks:\n  up:\n    topics: ['#']\n    {sink}\n")
    problems = [line.removeprefix(f"{tmp_path}{os.sep}c.yaml:") for line in error.value.problems]
    assert any(expected in line for line in problems), problems


def test_a_missing_extra_is_named_with_its_command(load, monkeypatch):
    assert not [warning for warning in load(EVERY_OPTION).warnings if "extra" in warning]
    monkeypatch.setitem(sys.modules, "asyncpg", None)
    (warning,) = (warning for warning in load(EVERY_OPTION).warnings if "extra" in warning)
    assert "sinks.warehouse.postgresql: the extra `postgresql` is missing" in warning
    assert warning.endswith("'asyncpg>=0.32'")


def test_a_sink_for_people_starts_with_the_next_message_and_has_no_columns(load, tmp_path):
    (tmp_path / "secret").write_bytes(b"\xef\xbb\xbf# Anna\r\n json://a/#b \r\n\r\njson://c\r\njson://c\r\n")
    text = "topics: [{topic: a, log: a, fields: {t: {unit: V}}}]\nsinks: {up: {topics: [a], notify: {urls: {file: secret}}}}"
    settings = load(text)
    sink = settings.file.sinks["up"]
    assert (sink.start, sink.columns, sink.notify.read_urls()) == ("latest", {}, {"json://a/#b": 2, "json://c": 4})
    assert load(to_yaml(settings)).file.sinks["up"] == sink
    assert load(text.replace("notify", "start: earliest, notify")).file.sinks["up"].start == "earliest"
    assert any("no effect" in line for line in load(text.replace("notify", "payload: true, notify")).warnings)


@pytest.mark.parametrize(
    ("notify", "file", "expected"),
    [
        *(
            ("{urls: {file: secret}}", f"json://a\n{line}", "secret:2: write one URL in each line")
            for line in ("hush", "'json://hush'", "- json://hush", "json://hush, json://b", "json://hush # Anna")
        ),
        ("{urls: {file: secret}}", "# json://hush", "has no URL"),
        *(
            (notify, "", "sinks.up.notify")
            for notify in ("tgram://hush", "[tgram://hush]", "{urls: 'tgram://hush'}", "{urls: ['tgram://hush']}")
        ),
        ("{url: 'tgram://hush'}", "", "urls"),
    ],
)
def test_a_mistake_in_the_urls_of_people_shows_none_of_them(load, tmp_path, notify, file, expected):
    (tmp_path / "secret").write_text(file)
    with pytest.raises(ConfigError, match=expected) as error:
        load(f"sinks:\n  up:\n    topics: [a]\n    notify: {notify}\n")
    assert "hush" not in str(error.value).replace(str(tmp_path), "")


def test_a_bridge_and_a_sink_need_different_names(load):
    bridge = "bridges:\n  up: {addresses: ['a:1'], topics: ['a/# out']}\n"
    with pytest.raises(ConfigError, match=r"c.yaml:4:3: sinks.up: a bridge has this name, too"):
        load(bridge + "sinks:\n  up: {topics: ['a/#'], parquet: {directory: a}}\n")


@pytest.mark.parametrize(
    ("keys", "warns"),
    [
        ("topics: ['#'], http: {url: 'http://db.example'}", True),
        ("topics: ['#'], influxdb: {url: 'http://db.example/write?db=a', measurement: all}", True),
        ("topics: ['#'], influxdb: {url: 'http://db.example/write?db=a'}", False),
        ("topics: ['#'], parquet: {directory: files}", False),
        ("topics: [eu/+], http: {url: 'http://db.example'}", False),
        ("topics: ['#'], columns: {hum: {}}, http: {url: 'http://db.example'}", False),
    ],
)
def test_two_units_in_one_column_are_named(load, keys, warns):
    settings = load(f"""\
topics:
  - {{topic: eu/+, fields: {{temp: {{unit: C}}, hum: {{unit: "%"}}}}}}
  - {{topic: us/+, fields: {{temp: {{unit: F}}, hum: {{}}}}}}
sinks:
  all: {{{keys}}}
""")
    mixtures = [warning for warning in settings.warnings if "units" in warning]
    assert len(mixtures) == warns
    assert all(":5:" in one and "sinks.all: temp mixes the units C and F; give each" in one for one in mixtures)
