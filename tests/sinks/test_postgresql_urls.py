"""PostgreSQL URLs as providers print them, and the permissions that the guide names."""

import re
import shutil
import socket

import pytest

from highway.config.postgresql_url import translate_url
from highway.errors import HighwayError
from tests.harness.broker_process import ROOT
from tests.harness.certificates import Authority
from tests.harness.commands import highway
from tests.harness.databases import Postgresql

URL = "postgresql://highway@db.example/plant"


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def database(authority):
    with Postgresql() as database:
        certificate = shutil.copy(authority.server().both, database.directory)
        if database.user:
            shutil.chown(certificate, database.user)
        for setting in "ssl = on", f"ssl_cert_file = '{certificate}'", f"ssl_key_file = '{certificate}'":
            database.query(f"ALTER SYSTEM SET {setting}")
        yield database.restart()


@pytest.fixture
def sink_to(new_sink, database):
    """Start a sink with one message to write."""
    database.query("DROP TABLE IF EXISTS readings, highway_positions")

    def sink_to(url):
        target = {"url": url, "password": {"file": str(database.password)}, "table": "readings"}
        sink = new_sink(postgresql=target, columns={"speed": {"type": "float"}}, timeout="1h")
        sink.publish("plant/a", {"speed": 1})
        return sink

    return sink_to


def error_of(sink):
    return sink.wait_for(lambda status: status["error"])["error"]


@pytest.mark.parametrize(
    "url",
    [
        URL,
        "postgresql:///plant?host=%2Frun/postgresql",
        f"{URL}?options=-c+search_path%3Da&sslmode=verify-ca&sslrootcert=/ca.pem&tcp_user_timeout=9",
    ],
)
def test_a_url_that_asyncpg_understands_is_unchanged(url):
    assert translate_url(url) == (url, None, "")


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("ssl=true", "sslmode=require"),
        ("sslmode=verify-full&requiressl=1", "sslmode=verify-full"),
        ("application_name=a&fallback_application_name=b&connect_timeout=0&", "application_name=a"),
    ],
)
def test_synonyms_are_translated(query, expected):
    assert translate_url(f"{URL}?{query}") == (f"{URL}?{expected}", None, "")


@pytest.mark.parametrize(
    ("query", "remedy"),
    [
        ("gssencmode=require", "sslmode=verify-full"),
        ("require_auth=scram-sha-256", "sslmode=verify-full"),
        ("sslcrldir=/lists", "sslcrl=FILE"),
        ("sslrootcert=system&sslmode=require", "sslmode=verify-full"),
        ("connect_timeout=10s", "whole seconds"),
        ("sslmode", "NAME=VALUE"),
    ],
)
def test_a_parameter_that_cannot_be_honoured_is_refused_with_a_remedy(query, remedy):
    with pytest.raises(HighwayError) as refused:
        translate_url(f"{URL}?{query}")
    assert remedy in refused.value.hint


def test_a_ca_file_without_required_tls_gets_a_warning():
    assert "sslmode=verify-full" in translate_url(f"{URL}?sslrootcert=/ca.pem").warning


def test_the_usual_parameters_of_libpq_work(sink_to, database):
    query = "sslmode=require&connect_timeout=600&keepalives=1&keepalives_idle=30&channel_binding=prefer&sslsni=1"
    query += "&gssencmode=disable&target_session_attrs=read-write&options=-c%20work_mem%3D8MB&client_encoding=UTF8"
    sink_to(f"{database.url}?{query}&fallback_application_name=plant").wait_until_sent()
    assert database.query("SELECT speed FROM readings") == [(1,)]
    sessions = "SELECT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name = 'plant'"
    assert database.query(sessions) == [(True,)]


def test_connect_timeout_ends_the_wait_for_a_silent_server(sink_to):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"postgresql://highway@127.0.0.1:{silent.getsockname()[1]}/plant?connect_timeout=1"
        assert error_of(sink_to(url)) == "PostgreSQL: no answer"


def test_the_system_cas_verify_the_server(sink_to, database, authority, tmp_path, monkeypatch):
    url = f"{database.url}?sslrootcert=system"
    monkeypatch.setenv("SSL_CERT_FILE", str(Authority(tmp_path / "other").cafile))
    assert "certificate verify failed" in error_of(sink_to(url))
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.cafile))
    assert sink_to(url).wait_until_sent()["acknowledged"] == 1


def test_required_channel_binding_stops_the_sink_but_not_the_broker(sink_to, database):
    sink = sink_to(f"{database.url}?sslmode=require&channel_binding=require")
    for text in error_of(sink), highway("config", "check", sink.process.config).err:
        assert re.search(r"channel_binding=require.*sslmode=verify-full", text)
    assert database.query("SELECT to_regclass('readings')") == [(None,)]


def test_the_privileges_of_the_guide_suffice_and_messages_wait_under_row_level_security(sink_to, database):
    guide = (ROOT / "docs" / "sinks.md").read_text()
    statements = re.search(r"CREATE TABLE highway_positions[^`]*", guide)[0].replace("TO highway", "TO writer")
    database.query("CREATE USER writer PASSWORD 'secret'")
    database.query("CREATE TABLE readings (time timestamptz, topic text, log text, log_offset bigint, speed real)")
    for statement in statements.splitlines():
        database.query(statement)
    database.query("ALTER TABLE readings ENABLE ROW LEVEL SECURITY")
    sink = sink_to(database.url.replace("highway@", "writer@"))
    assert "row-level security" in error_of(sink)
    database.query("ALTER USER writer BYPASSRLS")
    sink.wait_until_sent()
    assert database.query("SELECT speed FROM readings") == [(1,)]
