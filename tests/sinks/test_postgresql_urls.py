"""PostgreSQL URLs as providers print them, and the permissions that the guide names."""

import asyncio
import os
import re
import shutil
import socket
import subprocess
import sys

import pytest

from highway.config.forwarders.postgresql_url import failover_dsns, translate_url
from highway.config.forwarders.sinks import PostgresqlSection
from highway.errors import HighwayError
from highway.sinks.postgresql_connection import open_connection
from highway.sinks.timeouts import AdaptiveTimeout
from tests.bridge.conftest import first_error
from tests.harness.broker_process import ROOT, free_port
from tests.harness.certificates import Authority
from tests.harness.databases import Pgbouncer, Postgresql
from tests.sinks.conftest import secret_file

URL = "postgresql://highway@db.example/plant"


@pytest.fixture(scope="module")
def database(authority):
    with Postgresql() as database:
        certificate = shutil.copy(authority.server().both, database.directory / "server.pem")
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
        ("channel_binding=require", "sslmode=verify-full"),
        ("channel_binding=require&sslmode=prefer", "sslmode=verify-full"),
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


@pytest.mark.slow
def test_the_usual_parameters_of_libpq_work(sink_to, database):
    query = "sslmode=require&connect_timeout=600&keepalives=1&keepalives_idle=30&channel_binding=prefer&sslsni=1"
    query += "&gssencmode=disable&target_session_attrs=read-write&options=-c%20work_mem%3D8MB&client_encoding=UTF8"
    sink_to(f"{database.url}?{query}&fallback_application_name=plant").wait_until_sent()
    assert database.query("SELECT speed FROM readings") == [(1,)]
    sessions = "SELECT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name = 'plant'"
    assert database.query(sessions) == [(True,)]


@pytest.mark.slow
def test_connect_timeout_ends_the_wait_for_a_silent_server(sink_to):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"postgresql://highway@127.0.0.1:{silent.getsockname()[1]}/plant?connect_timeout=1"
        assert first_error(sink_to(url)) == "PostgreSQL: no answer"


@pytest.mark.slow
def test_the_system_cas_verify_the_server(sink_to, database, authority, tmp_path, monkeypatch):
    url = f"{database.url}?sslrootcert=system"
    monkeypatch.setenv("SSL_CERT_FILE", str(Authority(tmp_path / "other").cafile))
    assert "certificate verify failed" in first_error(sink_to(url))
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.cafile))
    assert sink_to(url).wait_until_sent()["acknowledged"] == 1


@pytest.fixture
def system_cas(authority, tmp_path, monkeypatch):
    """Return the system's CA file, on a machine without a default CA file for PostgreSQL."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("PGSSLROOTCERT", raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.cafile))
    return authority.cafile


@pytest.mark.parametrize(
    ("tls", "expected"),
    [
        ("sslmode=require", "sslmode=verify-full&sslrootcert={}"),
        ("ssl=true", "sslmode=verify-full&sslrootcert={}"),
        ("sslmode=require&sslrootcert=system", "sslmode=verify-full&sslrootcert={}"),
        ("sslmode=require&sslrootcert=/ca.pem", "sslmode=verify-ca&sslrootcert=/ca.pem"),
        ("sslmode=verify-ca", "sslmode=verify-ca"),
        ("sslmode=verify-full&sslrootcert=/ca.pem", "sslmode=verify-full&sslrootcert=/ca.pem"),
    ],
)
def test_channel_binding_is_replaced_by_verifying_the_server(tls, expected, system_cas):
    assert translate_url(f"{URL}?channel_binding=require&{tls}") == (f"{URL}?{expected.format(system_cas)}", None, "")


@pytest.mark.usefixtures("system_cas")
@pytest.mark.parametrize("has_variable", [False, True])
def test_channel_binding_uses_the_default_ca_file(has_variable, tmp_path, monkeypatch):
    if has_variable:
        monkeypatch.setenv("PGSSLROOTCERT", "/ca.pem")
    else:
        (tmp_path / ".postgresql").mkdir()
        (tmp_path / ".postgresql/root.crt").touch()
    assert translate_url(f"{URL}?sslmode=require&channel_binding=require").dsn == f"{URL}?sslmode=verify-ca"


@pytest.mark.slow
@pytest.mark.usefixtures("system_cas")
def test_channel_binding_logs_in_only_at_a_verified_server(database, authority, tmp_path, monkeypatch):
    url = f"{database.url}?sslmode=require&channel_binding=require"
    assert port_reached(url) == database.port
    other = Authority(tmp_path / "other").cafile
    monkeypatch.setenv("SSL_CERT_FILE", str(other))
    for unverified in url, f"{url}&sslrootcert={other}":
        with pytest.raises(HighwayError, match=r"certificate verify failed.*sslrootcert=FILE"):
            port_reached(unverified)
    assert port_reached(f"{url}&sslrootcert={authority.cafile}") == database.port


@pytest.mark.slow
@pytest.mark.usefixtures("system_cas")
def test_channel_binding_works_through_a_pooler(database):
    tls = [f"client_tls_{name}_file = {database.directory}/server.pem" for name in ("cert", "key")]
    with Pgbouncer(database, *tls, "client_tls_sslmode = require") as pooler:
        assert port_reached(f"{pooler.url}?sslmode=require&channel_binding=require") == database.port


def port_reached(url, password="secret", timeout_ms=3_600_000):
    async def ask():
        connection = await open_connection(url, password, AdaptiveTimeout(timeout_ms))
        try:
            return await connection.fetchval("SELECT inet_server_port()")
        finally:
            await connection.close()

    return asyncio.run(ask())


@pytest.fixture
def silent_port():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        yield silent.getsockname()[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "rest",
    [
        "127.0.0.1:{},127.0.0.1:{}/postgres?target_session_attrs=prefer-standby",
        "/postgres?host=127.0.0.1,127.0.0.1&port={},{}&options=-c%20work_mem%3D8MB",
    ],
)
def test_connect_timeout_applies_to_each_host(rest, database, silent_port):
    url = f"postgresql://highway@{rest.format(silent_port, database.port)}&connect_timeout=2"
    assert port_reached(url) == database.port


@pytest.mark.slow
def test_failover_skips_a_read_only_host_and_keeps_the_password_of_pgpass(database, silent_port, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    secret_file(tmp_path / ".pgpass", f"127.0.0.1:{silent_port}:*:highway:secret")
    with Postgresql() as read_only:
        read_only.query("ALTER USER highway SET default_transaction_read_only = on")
        hosts = ",".join(f"127.0.0.1:{port}" for port in (silent_port, read_only.port, database.port))
        url = f"postgresql://highway@{hosts}/postgres?target_session_attrs=read-write"
        assert port_reached(url, None, timeout_ms=2000) == database.port


def test_an_ipv6_host_keeps_its_port_in_any_position():
    assert failover_dsns("postgresql://[::1]:1,b:2/c?user=d")[1:] == ["postgresql://b:2,%3A%3A1:1/c?user=d"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "rest",
    [
        "127.0.0.1:{closed},[::ffff:127.0.0.1]:{open}/postgres",
        "[::1]:{closed},127.0.0.1:{open},[::1]:{closed}/postgres",
        "/postgres?host=::1,::ffff:127.0.0.1&port={closed},{open}",
    ],
)
def test_a_host_list_takes_ipv6_addresses_in_any_position(rest, database):
    url = f"postgresql://highway@{rest.format(closed=free_port(), open=database.port)}"
    assert port_reached(PostgresqlSection(url=url, table="readings").url) == database.port


CONNECT = """
import asyncio, os, sys
from highway.sinks.postgresql_connection import open_connection
from highway.sinks.timeouts import AdaptiveTimeout

async def connect(url):
    connection = await open_connection(url, "secret", AdaptiveTimeout(60_000))
    return await connection.fetchval("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()")

async def main():
    print(*await asyncio.gather(*map(connect, sys.argv[1:]), return_exceptions=True), os.environ["HOME"], sep="\\n")

asyncio.run(main())
"""


@pytest.mark.slow
def test_a_closed_home_directory_counts_as_empty(database, authority, tmp_path):
    home = tmp_path / "home"
    home.mkdir(0o000)
    modes = ["verify-full", "prefer", "require", f"verify-full&sslrootcert={authority.cafile}", "disable"]
    unprivileged = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []
    command = [*unprivileged, sys.executable, "-c", CONNECT, *(f"{database.url}?sslmode={mode}" for mode in modes)]
    output = subprocess.check_output(command, env={**os.environ, "HOME": str(home)}, text=True)
    home.rmdir()
    refusal, *others = output.splitlines()
    assert "sslrootcert=FILE" in refusal
    assert others == ["True", "True", "True", "False", str(home)]


@pytest.mark.slow
def test_the_ca_in_a_readable_home_directory_is_used(database, authority, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".postgresql").mkdir()
    shutil.copy(authority.cafile, tmp_path / ".postgresql" / "root.crt")
    assert port_reached(f"{database.url}?sslmode=verify-full") == database.port


@pytest.mark.slow
@pytest.mark.parametrize("rest", ["?work_mem=hunter2", "?options=-c%20work_mem%3Dhunter2", "&sslpassword=hunter2"])
def test_a_secret_that_the_server_quotes_is_hidden(rest, sink_to, database):
    sink = sink_to(database.url + rest)
    status = sink.wait_for(lambda status: status["error"])
    assert "(hidden)" in status["error"]
    assert "hunter2" not in f"{status}{sink.process.stderr}"


def test_a_password_that_is_read_as_a_port_is_not_quoted():
    with pytest.raises(HighwayError, match="a host or port in `url` is invalid"):
        port_reached("postgresql://highway:hunter2/x@db.example/plant")


@pytest.mark.slow
def test_the_privileges_of_the_guide_suffice_and_messages_wait_under_row_level_security(sink_to, database):
    guide = (ROOT / "docs" / "sinks.md").read_text()
    statements = re.search(r"CREATE TABLE highway_positions[^`]*", guide)[0].replace("TO highway", "TO writer")
    database.query("CREATE USER writer PASSWORD 'secret'")
    database.query("CREATE TABLE readings (time timestamptz, topic text, log text, log_offset bigint, speed real)")
    for statement in statements.splitlines():
        database.query(statement)
    database.query("ALTER TABLE readings ENABLE ROW LEVEL SECURITY")
    sink = sink_to(database.url.replace("highway@", "writer@"))
    assert "row-level security" in first_error(sink)
    database.query("ALTER USER writer BYPASSRLS")
    sink.wait_until_sent()
    assert database.query("SELECT speed FROM readings") == [(1,)]
