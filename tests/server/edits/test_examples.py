"""Edits and reloads that the seeded test doesn't reach, or only by chance."""

import asyncio
import json
import signal
import socket
import ssl
from contextlib import asynccontextmanager
from functools import wraps
from pathlib import Path

import pytest
import uvloop

from highway.config import Source, sources
from highway.errors import ConfigError
from highway.server import reloader as reloader_module
from highway.server.lifecycle import serving
from tests.harness import packets
from tests.harness.broker_process import SMALL_FILES, BrokerProcess, free_port, wait_until
from tests.harness.commands import highway, run_at
from tests.harness.http import ask
from tests.harness.raw_client import RawClient

pytestmark = pytest.mark.slow

WATCH = {"watch": "10ms"}
TOKEN = "a" * 20


def write(path, content, mode=0o600):
    """Replace a file atomically."""
    new = path.with_name(".new")
    new.write_text(content if isinstance(content, str) else json.dumps(content))
    new.chmod(mode)
    new.replace(path)


class Site:
    """A broker on the test's own event loop."""

    def __init__(self, folder):
        self.folder = folder
        self.source = Source(folder / "highway.yaml", environ={})

    def write(self, **settings):
        write(self.source.path, {"listeners": {"local": {"port": 0}}, "storage": SMALL_FILES, **settings})

    @asynccontextmanager
    async def running(self, **settings):
        self.write(**settings)
        async with serving(self.source.load(), self.source, pytest.fail) as (reloader, _):
            yield reloader


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def on_a_loop(test):
    @wraps(test)
    def run(**fixtures):
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(test(**fixtures))

    return run


async def until(condition):
    await asyncio.to_thread(wait_until, condition)


def certificate_at(port):
    return ssl.get_server_certificate(("127.0.0.1", port))


# reload.watch


@on_a_loop
async def test_an_edit_during_the_reading_of_a_new_file_is_loaded_afterwards(site, monkeypatch):
    drop_in = site.folder / "conf.d" / "limits.yaml"
    drop_in.parent.mkdir()
    check = sources.check_cluster

    def check_and_edit(document, model):
        check(document, model)
        if model.limits.max_connections == 111:
            write(drop_in, {"limits": {"max_connections": 222}})

    monkeypatch.setattr(sources, "check_cluster", check_and_edit)
    async with site.running(reload=WATCH) as reloader:
        write(drop_in, {"limits": {"max_connections": 111}})
        await until(lambda: reloader.settings.broker.max_connections == 222)


@on_a_loop
async def test_an_edit_during_the_start_is_loaded_afterwards(site, monkeypatch):
    monkeypatch.setattr(sources, "check_cluster", lambda *_: site.write(reload=WATCH, limits={"max_connections": 7}))
    async with site.running(reload=WATCH) as reloader:
        await until(lambda: reloader.settings.broker.max_connections == 7)


def _bridge(**keys):
    return {"bridges": {"up": {"addresses": [f"127.0.0.1:{free_port()}"], "topics": ["a/#"], **keys}}}


def _sink(**keys):
    return {"sinks": {"out": {"topics": ["a/#"], **keys}}}


def _url(scheme="http"):
    return f"{scheme}://127.0.0.1:{free_port()}/db"


@pytest.mark.parametrize("kind", ["passwords", "topics", "certificate", "token of a sink", "authority of a bridge"])
@on_a_loop
async def test_a_file_that_arrives_after_the_edit_that_names_it_is_loaded(site, authority, kind):
    settings, content = {
        "passwords": ({"auth": {"password_file": "late"}}, ""),
        "topics": ({"topics": "late"}, [{"topic": "a/#"}]),
        "certificate": ({"listeners": {"tls": {"port": 0, "tls": {"certfile": "late"}}}}, authority.server().both),
        "token of a sink": (_sink(http={"url": _url(), "token": {"file": "late"}}), TOKEN),
        "authority of a bridge": (_bridge(tls={"cafile": "late"}), authority.cafile),
    }[kind]
    async with site.running(reload=WATCH) as reloader:
        site.write(reload=WATCH, **settings)
        await until(lambda: reloader.failure)
        write(site.folder / "late", content.read_text() if isinstance(content, Path) else content)
        await until(lambda: reloader.failure is None)
        assert reloader.settings.file == site.source.load().file


@on_a_loop
async def test_the_chmod_that_an_error_advises_is_enough(site):
    write(site.folder / "passwd", "", mode=0o644)
    async with site.running(reload=WATCH) as reloader:
        site.write(reload=WATCH, auth={"password_file": "passwd"})
        await until(lambda: reloader.failure)
        assert "chmod o-rwx" in reloader.failure.error
        (site.folder / "passwd").chmod(0o640)
        await until(lambda: not reloader.settings.auth.anonymous)


class Counts:
    """How often the broker compares its files, and how often it reads the configuration."""

    def __init__(self, monkeypatch):
        self.looks = self.readings = 0
        states_of, load_document = reloader_module.states_of, sources.load_document

        def look(paths):
            self.looks += 1
            return states_of(paths)

        def read(source):
            self.readings += 1
            return load_document(source)

        monkeypatch.setattr(reloader_module, "states_of", look)
        monkeypatch.setattr(sources, "load_document", read)


@pytest.mark.parametrize("cause", ["typo", "busy port"])
@on_a_loop
async def test_a_lasting_failure_is_not_retried_until_a_file_changes(site, monkeypatch, cause):
    with socket.create_server(("127.0.0.1", 0)) as other:
        edit = {"typo": 1} if cause == "typo" else {"listeners": {"new": {"port": other.getsockname()[1]}}}
        async with site.running(reload=WATCH) as reloader:
            site.write(reload=WATCH, **edit)
            await until(lambda: reloader.failure)
            counts = Counts(monkeypatch)
            await until(lambda: counts.looks > 10)
            assert counts.readings == 0


@on_a_loop
async def test_only_a_failure_slows_down_an_expensive_check(site):
    async with site.running(reload={"watch": "1s"}) as reloader:
        assert reloader._watch_interval_s(last_check_s=0.1) == 1
        site.write(typo=1)
        with pytest.raises(ConfigError):
            await reloader.reload()
        assert reloader._watch_interval_s(last_check_s=0.001) == 1
        assert reloader._watch_interval_s(last_check_s=0.1) >= 2, "at most 5% of a core"


@on_a_loop
async def test_a_new_token_of_a_sink_causes_no_reload(site, monkeypatch):
    write(site.folder / "token", TOKEN)
    async with site.running(reload=WATCH, **_sink(http={"url": _url(), "token": {"file": "token"}})) as reloader:
        await reloader.reload()
        counts = Counts(monkeypatch)
        write(site.folder / "token", "b" * 20)
        await until(lambda: counts.looks > 10)
        assert counts.readings == 0


@on_a_loop
async def test_a_shorter_interval_applies_without_waiting_for_the_longer_one(site):
    async with site.running(reload={"watch": "1h"}) as reloader:
        await until((reloader.settings.data_dir / "last-good.yaml").exists)
        site.write(reload=WATCH)
        await reloader.reload()
        site.write(reload=WATCH, limits={"max_connections": 7})
        await until(lambda: reloader.settings.broker.max_connections == 7)


def test_a_shorter_plugin_cache_applies_without_waiting_for_the_longer_one(tmp_path):
    record = tmp_path / "record"
    auth = {"anonymous": True, "plugins": {"tests.harness.plugins.Topics": {"record_file": str(record)}}}
    with BrokerProcess(tmp_path, auth=auth | {"plugin_cache": "1d"}) as broker, broker.client("c", username="u") as one:
        one.subscribe(("u/a", 0))
        broker.write_config({"auth": auth | {"plugin_cache": "1s"}})
        assert run_at(broker, "reload").code == 0

        def is_asked_again():
            one.publish("u/a", b"x")
            one.message()
            return record.read_text().count("c receive u/a") >= 3

        wait_until(is_asked_again)


# Starts


def test_a_start_that_fails_at_the_http_port_keeps_the_records_of_the_last_good_one(tmp_path):
    records = [tmp_path / "data" / name for name in ("last-good.yaml", "LAST_RUN")]
    with BrokerProcess(tmp_path) as broker:
        wait_until(records[0].exists)
    before = [file.read_text() for file in records]
    with socket.create_server(("127.0.0.1", 0)) as other:
        broker.write_config({"http": {"port": other.getsockname()[1]}, "topics": [{"topic": "new/#"}]})
        broker.spawn()
        assert broker.wait() == 1
    assert [file.read_text() for file in records] == before


@pytest.mark.parametrize("step", ["highway.cli.serve._access_summary", "highway.server.lifecycle._monitor_for"])
def test_a_sighup_during_the_start_causes_a_reload(tmp_path, step):
    broker = BrokerProcess(tmp_path, limits={"max_connections": 111})
    module, _, name = step.rpartition(".")
    script = f"""if True:
        import importlib, os, pathlib
        from highway.cli.main import main
        module, file = importlib.import_module({module!r}), pathlib.Path({str(broker.config)!r})
        step = module.{name}
        def edit_and_signal(*arguments):
            file.write_text(file.read_text().replace('"max_connections": 111', '"max_connections": 222'))
            os.kill(os.getpid(), {signal.SIGHUP:d})
            return step(*arguments)
        module.{name} = edit_and_signal
        main()
    """
    broker.program = [broker.program[0], "-c", script]
    with broker:
        broker.wait_for_line("reload: limits.max_connections: 111 -> 222")


# Sockets


@pytest.mark.parametrize("holder", ["removed listener", "moved listener", "http", "socket"])
def test_a_reload_that_needs_an_address_of_its_own_broker_advises_a_restart(tmp_path, holder):
    held, local = {"port": free_port()}, {"local": {"port": free_port()}}
    if holder == "socket":
        held = {"socket": str(tmp_path / "s")}
    old = {"listeners": local, "http": held} if holder == "http" else {"listeners": local | {"old": held}}
    moved = {"old": {"port": free_port()}} if holder == "moved listener" else {}
    with BrokerProcess(tmp_path, **old) as broker:
        before = tmp_path / "before.yaml"
        before.write_text(broker.config.read_text())
        broker.write_config({"listeners": local | moved | {"new": held | {"websocket": "/mqtt"}}})
        owner = "`http`" if holder == "http" else "listener old"
        advice = f"which {owner} still has (restart the broker)"
        for diff in run_at(broker, "config", "diff"), highway("config", "diff", broker.config, "--against", before):
            assert diff.code == 0
            assert advice in diff.err
        reload = run_at(broker, "reload")
        assert reload.code == 1
        assert advice in reload.err
    with broker:
        assert "new" in ask(broker, "config")["effective"]["listeners"]


@on_a_loop
async def test_one_of_two_new_listeners_with_port_0_takes_over_the_socket_of_a_removed_one(site):
    async with site.running() as reloader:
        (old,) = reloader.listeners
        site.write(listeners={"a": {"port": 0}, "b": {"port": 0}})
        await reloader.reload()
        ports = {listener.name: listener.port for listener in reloader.listeners}
        assert ports["a"] == old.port != ports["b"]


@pytest.mark.parametrize("owner", ["listener", "http"])
@on_a_loop
async def test_a_removed_tls_section_gets_renewals_and_outlives_its_files(site, authority, caplog, owner):
    port, file = free_port(), site.folder / "server.pem"

    def settings(**tls):
        section = {"port": port, **tls}
        return {"reload": WATCH} | ({"http": section} if owner == "http" else {"listeners": {"devices": section}})

    def renew():
        certificate = authority.server()
        write(file, certificate.both.read_text())
        return certificate.certfile.read_text()

    renew()
    async with site.running(**settings(tls={"certfile": "server.pem"})) as reloader:
        site.write(**settings())
        await until(lambda: reloader.needs_restart)
        renewed = renew()
        await until(lambda: certificate_at(port) == renewed)
        file.unlink()
        site.write(**settings(), limits={"max_connections": 7})
        await reloader.reload()
        assert reloader.settings.broker.max_connections == 7
        assert await asyncio.to_thread(certificate_at, port) == renewed
        assert "has TLS until the restart, and keeps the files that it has loaded" in caplog.text


# Sections without an edit in the seeded test


@on_a_loop
async def test_another_data_directory_waits_for_a_restart(site):
    async with site.running(data_dir="one") as reloader:
        site.write(data_dir="two")
        assert (await reloader.reload()).waiting == ["data_dir"]
        assert reloader.settings.data_dir == site.folder / "one"
    assert not (site.folder / "two").exists()


def test_a_proxy_needs_insecure_and_applies_to_new_connections(tmp_path):
    with BrokerProcess(tmp_path) as broker, broker.client("direct") as direct:
        listeners = {"local": {"port": broker.port, "proxy": {"trusted": ["127.0.0.1"]}}}
        broker.write_config({"listeners": listeners})
        assert "set the top-level key `insecure`" in run_at(broker, "reload").err
        broker.write_config({"listeners": listeners, "insecure": True})
        assert run_at(broker, "reload").code == 0
        direct.ping()
        with RawClient(broker.port) as proxied, RawClient(broker.port) as without_header:
            proxied.send(b"PROXY TCP4 192.0.2.7 127.0.0.1 50000 1883\r\n")
            proxied.login("proxied")
            without_header.send(packets.connect("without-header"))
            assert without_header.expect_closed() == []


def test_a_reload_changes_the_format_of_the_log(tmp_path):
    with BrokerProcess(tmp_path) as broker:
        broker.write_config({"logging": {"format": "json"}})
        assert run_at(broker, "reload").code == 0
        assert json.loads(broker.wait_for_line("reload: logging.format"))


FORWARDERS = {
    "bridges.password": lambda name: _bridge(username="u", password={"file": name}),
    "bridges.tls": lambda name: _bridge(tls={"alpn": name}),
    "bridges.proxy": lambda _: _bridge(proxy={"url": f"http://127.0.0.1:{free_port()}"}),
    "sinks.columns": lambda name: _sink(parquet={"directory": "rows"}, columns={name: {"field": name, "type": "text"}}),
    "sinks.parquet": lambda name: _sink(parquet={"directory": f"{name}-rows"}),
    "sinks.influxdb": lambda name: _sink(influxdb={"url": _url(), "measurement": name}),
    "sinks.kafka": lambda name: _sink(kafka={"servers": [f"127.0.0.1:{free_port()}"], "topic": name}),
    "sinks.notify": lambda name: _sink(notify={"urls": {"file": name}}),
}


@pytest.mark.sampled
@pytest.mark.parametrize("section", FORWARDERS)
@on_a_loop
async def test_an_edited_bridge_or_sink_starts_again_with_the_new_section(site, section):
    kind, key = section.split(".")
    for name in ("one", "two"):
        write(site.folder / name, _url("json"))
    first, second = FORWARDERS[section]("one"), FORWARDERS[section]("two")
    (name,) = first[kind]
    async with site.running(**first) as reloader:
        old = reloader.bridges.by_name[name]
        site.write(**{kind: {name: first[kind][name] | {key: second[kind][name][key]}}})
        await reloader.reload()
        new = reloader.bridges.by_name[name]
        assert new is not old
        assert new.section == getattr(site.source.load().file, kind)[name] != old.section
