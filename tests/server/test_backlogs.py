"""A limit that nobody wrote waits for bridges and sinks, shows what it keeps, and is replaced only with consent."""

import json
from functools import partial

import pytest

from highway import embedding
from highway.clock import SETTLING_MS
from highway.config import Source
from highway.server.health.kinds import ProblemKind
from tests.harness.broker_process import free_port, wait_until
from tests.harness.commands import highway
from tests.harness.raw_client import RawClient
from tests.server.health.conftest import site  # noqa: F401  a fixture
from tests.server.health.full_other import send_images, shrink_other
from tests.server.health.running_site import DAY_S, QUICK

# ruff: noqa: F811  the fixture
pytestmark = pytest.mark.slow

PLANT = {"topic": "plant/#", "log": "plant"}
LIMITS = pytest.mark.parametrize("log", ["plant", "other"], ids=["time", "size"])
READINGS = [{"n": number} for number in range(3)]
STORAGE = QUICK | {"max_bytes": "1GiB"}


class Forwarding:
    """A site with one bridge or sink, `up`. Its readings go to `plant`, with 7 days, or to `other`, with 1 MiB."""

    def __init__(self, site, log):
        self.site, self.name, self.topic = site, log, f"{log}/1"
        self.port = free_port()
        shrink_other(site)

    def start(self, **forwarders):
        self.settings = {"topics": [PLANT], "storage": STORAGE, **forwarders}
        self.site.start(**self.settings)

    def restart(self):
        self.site.restart()
        self.site.pass_time(SETTLING_MS / 1000)

    def start_bridge(self, rule=(), **keys):
        topics = [{"from": self.topic, **dict(rule)}]
        section = {"addresses": [f"127.0.0.1:{self.port}"], "topics": topics, "backoff": "100ms", **keys}
        self.start(bridges={"up": section})

    def start_sink(self, **keys):
        self.start(sinks={"up": self.site.http_sink(**{"topics": [self.topic], **keys})})

    def start_paused_sink(self, **keys):
        self.start_sink(**keys)
        self.site.command("sink", "pause", "up")
        self.site.wait_for_counter("up", "state", "paused")

    @property
    def log(self):
        return self.site.core.storage.logs[self.name]

    def publish(self, readings=READINGS):
        self.site.publish(*readings, topic=self.topic)

    def exceed(self):
        """Bring the log's present messages beyond its limit."""
        if self.name == "other":
            send_images(self.site, "camera/1")
        else:
            self.site.call(self.log.drain)
            wait_until(lambda: not self.log.journal_bytes)
            self.site.pass_time(8 * DAY_S)

    def backlog(self):
        return self.site.get(f"/api/v1/logs/{self.name}").json()["backlog"]

    def check_kept(self, reader):
        wait_until(lambda: (self.backlog() or {}).get("reader") == reader, what=f"a backlog of {reader}")
        assert self.backlog()["from_offset"] == self.log.log_start_offset == 0

    def check_deleted(self):
        wait_until(lambda: self.log.log_start_offset >= len(READINGS) and not self.backlog(), what="the deletion")

    def resume_sink(self):
        """Return the numbers that the sink then sends."""
        self.site.command("sink", "resume", "up")
        self.site.wait_for_counter("up", "lag_records", 0)
        return [row["n"] for one in self.site.web.taken if one.path == "/rows" for row in json.loads(one.body)]


@pytest.fixture
def log():
    return "plant"


@pytest.fixture
def up(site, log):
    return Forwarding(site, log)


@pytest.fixture
def paused(up):
    """A paused sink with a backlog beyond the limit."""
    up.start_paused_sink(columns={"n": {"type": "integer"}})
    up.publish()
    up.exceed()
    up.check_kept("sink up")
    return up


# Who waits.


@LIMITS
def test_a_disconnected_bridge_gets_its_backlog_after_a_restart(site, up):
    up.start_bridge()
    up.publish()
    up.exceed()
    up.check_kept("bridge up")
    up.restart()
    up.check_kept("bridge up")
    with (
        embedding.Broker({"listeners": {"local": {"port": up.port}}}) as centre,
        RawClient.connected(centre.port, "reader") as reader,
    ):
        reader.subscribe((f"$replay/earliest/{up.topic}", 0))
        assert [json.loads(one.payload) for one in reader.messages(3)] == READINGS
        up.check_deleted()


@LIMITS
def test_a_paused_sink_gets_its_backlog_after_a_restart(site, paused):
    paused.restart()
    paused.check_kept("sink up")
    assert paused.resume_sink() == [0, 1, 2]
    paused.check_deleted()


@LIMITS
@pytest.mark.parametrize("kind", ["bridge", "sink"])
def test_a_forwarder_whose_own_topics_got_nothing_keeps_nothing(up, kind):
    own = f"{up.name}/2"
    up.start_bridge({"from": own}) if kind == "bridge" else up.start_paused_sink(topics=[own])
    up.publish()
    up.exceed()
    up.check_deleted()


@pytest.mark.parametrize(("rule", "keys"), [({}, {"start": "latest"}), ({"max_age": "1d"}, {})])
def test_a_bridge_keeps_nothing_that_it_would_skip(up, rule, keys):
    up.start_bridge(rule, **keys)
    up.publish()
    up.exceed()
    up.check_deleted()


def test_a_bridge_keeps_what_is_within_its_max_age(up):
    up.start_bridge({"max_age": "30d"})
    up.publish()
    up.exceed()
    up.check_kept("bridge up")


def test_dead_letters_keep_nothing(site, up):
    up.start_sink(columns={"missing": {"type": "integer", "required": True}})
    up.publish()
    site.wait_for_counter("up", "set_aside", 3)
    up.exceed()
    up.check_deleted()


def test_a_message_that_awaits_a_retry_is_kept(site, up):
    up.start_sink(columns={"n": {"type": "integer"}})
    site.answer(rows=400)
    up.publish(READINGS[:1])
    sink = site.reloader.bridges.by_name["up"]
    wait_until(lambda: site.call(sink.status)["waiting_topics"], what="a refusal")
    site.command("sink", "pause", "up")
    up.exceed()
    up.check_kept("sink up")
    site.answer()
    assert up.resume_sink() == [0]


@LIMITS
def test_an_isolated_broker_keeps_everything(site, up):
    with site.patched(embedding, "Source", partial(Source, is_isolated=True)):
        up.start_bridge({"from": "unused/1"})
    up.publish()
    up.exceed()
    up.check_kept("bridge up")


@LIMITS
def test_a_removed_sink_keeps_its_backlog_until_the_consent(site, paused):
    site.write(**paused.settings | {"sinks": {}})
    paused.restart()
    paused.check_kept("sink up")
    site.command("reload", "--allow-trim")
    paused.check_deleted()


# Consent.

EDITS = pytest.mark.parametrize(
    ("log", "edit"),
    [
        ("plant", {"topics": [PLANT | {"retention": "7d"}]}),
        ("other", {"topics": [PLANT, {"topic": "#", "log": "other", "retention": "90d", "retention_bytes": "1MiB"}]}),
        ("other", {"defaults": {"retention_bytes": "1MiB"}}),
        ("other", {"storage": QUICK | {"max_bytes": "1100KiB"}}),
    ],
    ids=["retention", "retention_bytes", "defaults", "max_bytes"],
)


@EDITS
@pytest.mark.parametrize("way", ["reload", "start"])
def test_writing_a_limit_over_a_backlog_needs_consent(site, paused, edit, way):
    site.write(**paused.settings | edit)
    if way == "reload":
        refused = highway("reload", "--data-dir", site.data)
        assert refused.code
        assert "--allow-trim" in refused.err
    else:
        for _ in range(2):
            paused.restart()
            wait_until(lambda: site.found(ProblemKind.NEEDS_CONSENT))
            paused.check_kept("sink up")
    paused.check_kept("sink up")
    site.command("reload", "--allow-trim")
    paused.check_deleted()


@EDITS
def test_writing_a_limit_without_a_backlog_needs_no_consent(site, paused, edit):
    paused.resume_sink()
    paused.check_deleted()
    paused.publish()
    site.write(**paused.settings | edit)
    assert "--allow-trim" not in site.command("reload")


# What the operator sees.


def test_highway_retention_shows_the_backlog_but_not_as_a_deletion(site, paused):
    backlog = paused.backlog()
    size = backlog["bytes"]
    assert 0 < size <= paused.log.stored_bytes
    assert backlog == {"reader": "sink up", "records": 3, "bytes": size, "from_offset": 0, "to_offset": 3}
    for words in [], ["plan", "plant"]:
        row = site.command("retention", *words).splitlines()[-1]
        assert row.split() == ["plant", "3", str(size), "B", "0..2", "sink", "up"]
    assert not site.command("retention", "plan", "other")
    assert not site.command("retention", "--json")
    assert site.get("/api/v1/retention").json() == []
