"""Whatever expires is announced, and stops only itself."""

import datetime as dt
import json
import re
import ssl
import subprocess
import sys

import pytest
import trustme

from highway.config import Source
from tests.harness.broker_process import BrokerProcess, free_port
from tests.harness.certificates import Authority
from tests.harness.http import request
from tests.harness.raw_client import RawClient


def in_days(days):
    return dt.datetime.now(dt.UTC) + dt.timedelta(days=days)


def run(*words):
    return subprocess.run([sys.executable, "-m", "highway", *words], capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_a_broker_with_expired_files_starts_reloads_and_names_each(tmp_path):
    authority, port = Authority(tmp_path / "tls"), free_port()
    own = authority.ending(days=5.5)
    mutual = {"certfile": authority.server().both, "cafile": authority.cafile, "crlfile": authority.revoke(days=-1)}
    listeners = {
        "local": {"port": port},
        "old": {"port": free_port(), "tls": {"certfile": str(authority.expired().both)}},
        "mutual": {"port": free_port(), "tls": {key: str(path) for key, path in mutual.items()}},
    }
    bridges = {"up": {"addresses": [f"127.0.0.1:{port}"], "topics": ["a"], "tls": {"certfile": str(own.both)}}}
    broker = BrokerProcess(tmp_path, listeners=listeners, bridges=bridges)
    broker.port = port

    def announced():
        items = json.loads(request(broker.data / "admin.sock", "/api/v1/status").body)["attention"]
        texts = [f"{item['level']}: {item['text']}" for item in items if item["kind"] == "certificate"]
        return [re.sub(r" on [\d-]+| of OU=.*(?= of listener)", "", text) for text in texts]

    with broker:
        broker.wait_for_line("listeners.old.tls.certfile: the certificate has expired")
        assert run("reload", "--data-dir", broker.data).returncode == 0
        broker.client("press").ping()
        assert announced() == [
            "error: The certificate of listener old has expired; renew it",
            "error: The revocation list of listener mutual has expired; renew it",
            "warning: The certificate of bridge up expires, in 5 days",
        ]
        metrics = request(broker.data / "admin.sock", "/metrics").body.decode()
        (end,) = re.findall(r'tls_file_expiry_timestamp_seconds\{key="bridges.up.tls.certfile"\} (.*)', metrics)
        assert float(end) == pytest.approx(in_days(5.5).timestamp(), abs=600)
        own.write(authority.issue(not_before=in_days(-1), not_after=in_days(7)))  # a bridge needs no reload
        assert len(announced()) == 2
        metrics = request(broker.data / "admin.sock", "/metrics").body.decode()
        (start,) = re.findall(r'tls_file_warning_timestamp_seconds\{key="bridges.up.tls.certfile"\} (.*)', metrics)
        assert float(start) == pytest.approx(in_days(5).timestamp(), abs=600)

        device = ssl.create_default_context(cafile=authority.cafile)
        device.load_cert_chain(authority.client("device").both)
        device.maximum_version = ssl.TLSVersion.TLSv1_2  # which refuses within the handshake
        with pytest.raises(ssl.SSLError, match="EXPIRED"):
            RawClient(listeners["mutual"]["port"], tls=device)
    checked = run("config", "check", broker.config)
    assert (checked.returncode, "expired-both.pem has expired" in checked.stderr) == (2, True)


def warnings_of(**values):
    return [line.partition(": ")[2] for line in Source(values=values, environ={}).load().warnings]


def test_authorities_are_announced_in_every_file_until_they_are_renewed(tmp_path):
    root = Authority(tmp_path / "root")
    issuer = Authority(tmp_path / "issuer", root)
    issuer.end_in(2.5 * 86_400, root)
    ending, server = tmp_path / "ending.pem", issuer.server().both
    issuer._ca.cert_pem.write_to_path(ending)
    values = {
        "listeners": {"secure": {"tls": {"certfile": server, "cafile": ending}}},
        "bridges": {"up": {"addresses": ["127.0.0.1:1"], "topics": ["a out 1"], "tls": {"cafile": ending}}},
        "sinks": {"app": {"topics": ["a"], "http": {"url": "https://127.0.0.1:1/", "cafile": ending}}},
    }
    found = warnings_of(**values)
    assert all(re.search(r": the authority '.*Testing CA.*' expires on .*, in 2 days$", line) for line in found)
    keys = ["bridges.up.tls.cafile", "listeners.secure.tls.cafile", "listeners.secure.tls.certfile"]
    assert sorted(line.partition(": ")[0] for line in found) == [*keys, "sinks.app.http.cafile"]
    ending.write_bytes(issuer.cafile.read_bytes() + ending.read_bytes())
    assert [line.partition(": ")[0] for line in warnings_of(**values)] == ["listeners.secure.tls.certfile"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lifetime_hours", "hours_left", "ending"),
    [
        (160, 159, None),
        (160, 41, None),
        (160, 39, "in 1 day"),
        (160, 12.5, "in 12 hours"),
        (24, 8, None),
        (90 * 24, 15 * 24, None),
        (90 * 24, 13.5 * 24, "in 13 days"),
    ],
)
def test_a_certificate_is_announced_for_14_days_or_its_last_quarter(tmp_path, lifetime_hours, hours_left, ending):
    period = {"not_before": in_days((hours_left - lifetime_hours) / 24), "not_after": in_days(hours_left / 24)}
    made = Authority(tmp_path).server(**period)
    found = warnings_of(
        listeners={"secure": {"tls": {"certfile": made.both}}},
        bridges={"up": {"addresses": ["127.0.0.1:1"], "topics": ["a out 1"], "tls": {"cafile": made.certfile}}},
    )
    assert [line.rpartition(", ")[2] for line in found] == ([ending] * 2 if ending else [])


@pytest.mark.parametrize(("days", "count"), [(30, 0), (12, 0), (8, 1), (-1, 1)])
def test_a_revocation_list_is_announced_after_half_of_its_life(tmp_path, days, count):
    authority = Authority(tmp_path)  # its lists began 10 days ago
    tls = {"certfile": authority.server().both, "cafile": authority.cafile, "crlfile": authority.revoke(days=days)}
    assert len(warnings_of(listeners={"secure": {"tls": tls}})) == count


def test_a_large_file_causes_few_warnings(tmp_path):
    authority, many = Authority(tmp_path), tmp_path / "many.pem"
    ends = [-days for days in range(1, 30)] + [1.5]
    made = [trustme.CA().issue_cert("a", not_before=in_days(-99), not_after=in_days(days)) for days in ends]
    many.write_bytes(b"".join(one.cert_chain_pems[0].bytes() for one in made))
    found = warnings_of(
        listeners={"secure": {"tls": {"certfile": authority.server().both, "cafile": many}}},
        bridges={"up": {"addresses": ["127.0.0.1:1"], "topics": ["a out 1"], "tls": {"cafile": many}}},
    )
    assert [line.partition(": ")[0] for line in found] == ["listeners.secure.tls.cafile"] * 3
    assert found[0].endswith("in 1 day")
