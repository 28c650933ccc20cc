"""TLS and SASL of a Kafka sink, mostly through `highway sink test`."""

import json
import ssl
import sys

import pytest

from tests.bridge.conftest import first_error
from tests.harness.certificates import Authority
from tests.harness.commands import highway
from tests.sinks.conftest import secret_file

pytestmark = pytest.mark.slow


@pytest.fixture
def authority(tmp_path, kafka):
    """The CA of a cluster that speaks only TLS."""
    authority = Authority(tmp_path / "ca")
    kafka.require_tls(authority.server())
    return authority


@pytest.fixture
def trial(tmp_path, kafka):
    """Run `highway sink test` with some settings, and return the text of its result."""

    def trial(**settings):
        config = tmp_path / "highway.yaml"
        sinks = {"up": {"topics": ["#"], "kafka": kafka.section(**settings)}}
        config.write_text(json.dumps({"sinks": sinks}, default=str))
        code, out, err = highway("sink", "test", "up", "-c", config)
        result = out.decode().partition(kafka.topic)[2].strip() or err
        assert code == (result != "connected")
        return result

    return trial


def test_the_trial_writes_nothing(kafka, trial):
    assert trial() == "connected"
    assert kafka.records() == []


def test_the_trial_says_how_to_install_the_extra(trial, monkeypatch):
    monkeypatch.setitem(sys.modules, "highway.sinks.kafka.producer", None)
    assert "'confluent-kafka>=" in trial()


def test_tls_verifies_the_server(kafka, authority, trial, tmp_path):
    assert trial(cafile=authority.cafile) == "connected"
    assert "check `tls`" in trial()
    assert "name its CA in `cafile`" in trial(tls=True)
    assert "name its CA in `cafile`" in trial(cafile=Authority(tmp_path / "other").cafile)
    misnamed = authority.server("misnamed")
    misnamed.write(authority._ca.issue_cert("other.example"))
    kafka.require_tls(misnamed)
    assert "check the certificate's host name" in trial(cafile=authority.cafile)


def test_tls_to_a_plain_port_is_explained(trial):
    assert "`tls" in trial(tls=True)


def test_a_client_certificate_is_sent(kafka, authority, trial):
    kafka.tls.verify_mode = ssl.CERT_REQUIRED
    kafka.tls.load_verify_locations(authority.cafile)
    client = authority.client("highway")
    assert "`certfile`" in trial(cafile=authority.cafile)
    assert trial(cafile=authority.cafile, certfile=client.certfile, keyfile=client.keyfile) == "connected"
    assert trial(cafile=authority.cafile, certfile=client.both) == "connected"


@pytest.mark.sampled
@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_each_mechanism_logs_in_only_with_the_right_password(kafka, authority, trial, tmp_path, mechanism):
    kafka.login = mechanism, "highway", "s3cret"
    settings = {"cafile": authority.cafile, "username": "highway", "mechanism": mechanism}
    assert trial(**settings, password=secret_file(tmp_path / "right", "s3cret\n")) == "connected"
    refusal = trial(**settings, password=secret_file(tmp_path / "wrong", "hunter2"))
    assert "refuses the login" in refusal
    assert "hunter2" not in refusal


def test_a_missing_login_and_another_mechanism_are_explained(kafka, trial, tmp_path):
    kafka.login = "SCRAM-SHA-512", "highway", "s3cret"
    assert "`username`" in trial()
    refusal = trial(tls=False, username="highway", password=secret_file(tmp_path / "password", "s3cret"))
    assert "SCRAM-SHA-512" in refusal
    assert "`mechanism`" in refusal


def test_messages_wait_for_a_corrected_password_which_needs_no_reload(new_sink, kafka, authority, tmp_path):
    kafka.login = "PLAIN", "highway", "s3cret"
    password = secret_file(tmp_path / "password", "hunter2")
    sink = new_sink(kafka=kafka.section(cafile=str(authority.cafile), username="highway", password=password))
    sink.publish("plant/a", 1)
    assert "refuses the login" in first_error(sink)
    secret_file(tmp_path / "password", "s3cret")
    sink.wait_until_sent()
    assert kafka.values_by_key() == {"plant/a": [b"1"]}
    assert not sink.process.lines("hunter2|s3cret")
