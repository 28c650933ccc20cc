"""Before an upgrade, `highway config check` prints the changelog's steps that the files show."""

import json

import pytest

from highway.config import Source
from highway.config.last_run import record_run
from tests.sinks.mail_server import IGNORE_PGPY

pytestmark = IGNORE_PGPY

# What 0.17.0 records of a broker without topic entries.
EARLIER_RUN = {"file": None, "max_bytes": None, "logs": {"other": [86_400_000, 256 << 20, "delete"]}}
OTHER = '{topic: "#", log: other, retention: 1d}'
NOTIFY = "sinks: {phone: {topics: ['$highway/alarms/#'], notify: {urls: {file: %s}}}}"
URLS = {
    "splunk": "splunk://route@key",
    "splunk-info": "splunk://route@key?action=info",
    "slack": "slack://T1/B2/c3",
    "slack-blocks": "slack://T1/B2/c3?blocks=yes",
}


def entries(*written):
    return f"topics: [{', '.join([*written, OTHER])}]\n"


def entry(keys):
    return entries(f"{{topic: 'a/#', retention: 7d, {keys}}}")


def bridge(topic, more=""):
    return f"bridges: {{up: {{addresses: ['127.0.0.1:1'], topics: ['{topic}'], {more}}}}}"


def database(parameters):
    url = f"postgresql://127.0.0.1/d?sslmode=require&channel_binding=require{parameters}"
    return entries() + f"sinks: {{db: {{topics: [a], postgresql: {{url: '{url}', table: t}}}}}}"


def unpack(source, output):
    return entry("expires_after: 1h") + f"sinks: {{split: {{topics: [{source}], unpack: {{to: '{output}/{{id}}'}}}}}}"


FORECAST = "readings: '.', time_field: t, fields: {v: {alarm: {above: 1, for: 1h, missing_after: never}}}"
MAILBOX = "mailbox: 'a/%c/#', expires_after: 7d"
CLUSTER = "storage: {engine: jetstream, servers: ['nats://127.0.0.1:1'], replicas: 1}"
FETCHING = bridge("c/# in 1", "max_hops: 1")
# By the words of a step: a configuration that calls for it, and one that doesn't.
STEPS = {
    "now stay for 90d": ("", entries()),
    "no size limit": ("defaults: {retention: 7d, retention_bytes: unlimited}", "defaults: {retention: 1h}"),
    "write `retention`": (entries("{topic: a}"), entries("{topic: a, retention: 7d}")),
    "mailbox_qos: 0": (entry(MAILBOX), entry(f"{MAILBOX}, mailbox_qos: 1")),
    "missing_after: never": (
        entry("fields: {v: {alarm: {above: 1}}}"),
        entry("fields: {v: {alarm: {above: 1, missing_after: 1h}}}"),
    ),
    "alarm_time: arrival": (entry(FORECAST), entry(f"{FORECAST}, alarm_time: arrival")),
    "keep alive": (entries() + "groups: {workers: {topic: a}}", entries()),
    "max_hops: 1": (entries() + bridge("a out 1"), entries() + bridge("a out 1", "max_hops: 2")),
    'add {topic: "c/#", durability: SAFE': (
        "defaults: {retention: 1h}\n" + FETCHING,
        "defaults: {retention: 1h}\ntopics: [{topic: 'c/#'}]\n" + FETCHING,
    ),
    "until the last node": (entries() + CLUSTER, entries()),
    "sslrootcert=FILE": (database(""), database("&sslrootcert=system")),
    "raise `expires_after`": (unpack("a/in", "b"), unpack("c/in", "b")),
    "the output now expires": (unpack("c/in", "a"), unpack("c/in", "b")),
    "action=info": (entries() + NOTIFY % "splunk", entries() + NOTIFY % "splunk-info"),
    "blocks=yes": (entries() + NOTIFY % "slack", entries() + NOTIFY % "slack-blocks"),
}


@pytest.fixture
def steps_of(highway, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "LAST_RUN").write_text(json.dumps(EARLIER_RUN))
    for name, url in URLS.items():
        (tmp_path / name).write_text(url)
        (tmp_path / name).chmod(0o600)

    def steps_of(text):
        (tmp_path / "c.yaml").write_text(f"data_dir: data\n{text}")
        code, out, _ = highway("config", "check", "--json", "c.yaml")
        assert code == 0, out
        return json.loads(out).get("upgrade", [])

    return steps_of


@pytest.mark.parametrize("words", STEPS)
def test_a_step_is_printed_only_for_the_files_that_call_for_it(steps_of, words):
    calling, other = STEPS[words]
    (step,) = steps_of(calling)
    assert words in step
    assert steps_of(other) == []


def test_a_step_names_its_first_place_and_counts_the_others(steps_of, highway):
    (step,) = steps_of(entries("{topic: a}", "{topic: b}", "{topic: c}"))
    assert step.startswith("c.yaml:2:10: topics[0]: ")
    assert step.endswith("(also at 2 more)")
    assert f"upgrade: {step}" in highway("config", "check", "c.yaml")[2]


def test_a_new_or_upgraded_site_gets_no_steps(steps_of, tmp_path):
    text = entries("{topic: a}")
    assert steps_of(text)
    source = Source(tmp_path / "c.yaml")
    record_run(source.load(), source)
    assert steps_of(text) == []
    (tmp_path / "data" / "LAST_RUN").unlink()
    assert steps_of(text) == []


@pytest.mark.parametrize(("size", "size_bytes"), [("256MiB", 256 << 20), ("10GiB", 10 << 30), ("unlimited", None)])
def test_the_entry_for_other_keeps_its_size_limit(steps_of, tmp_path, size, size_bytes):
    earlier = EARLIER_RUN | {"logs": {"other": [86_400_000, size_bytes, "delete"]}}
    (tmp_path / "data" / "LAST_RUN").write_text(json.dumps(earlier))
    (step,) = steps_of(f"defaults: {{retention_bytes: {size}}}")
    assert f'add {{topic: "#", log: other, retention: 1d, retention_bytes: {size}}} here' in step


def test_the_entry_for_other_goes_after_those_of_conf_d_which_it_would_hide(steps_of, tmp_path):
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d" / "jobs.yaml").write_text("topics: [{topic: jobs, retention: 7d}]")
    (step,) = steps_of("topics: [{topic: a, retention: 7d}]")
    assert step.startswith("conf.d/jobs.yaml:1:10: topics[1]: ")


@pytest.mark.slow
def test_a_notification_url_that_the_sink_now_refuses_is_named_without_its_text(steps_of, tmp_path):
    (tmp_path / "slack").write_text("ntfy://127.0.0.1/alarms\nntfy://my-server?to=hidden-topic\n")
    (step,) = steps_of(entries() + NOTIFY % "slack")
    assert step.startswith("sinks.phone.notify.urls: line 2 (ntfy): ")
    assert "mode=cloud" in step
    assert "hidden-topic" not in step
