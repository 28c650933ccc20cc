"""`highway serve` up to the start of the broker."""

import pytest

from highway.cli.console.exits import Exit
from highway.config import Source
from highway.config.files.yaml_output import to_yaml
from highway.config.last_run import LAST_GOOD, record_run
from highway.config.schema import HttpSection, ListenerSection
from highway.server import daemon
from tests.cli.data_directory import open_storage


@pytest.fixture
def served(monkeypatch):
    """Record the settings with which the broker would start."""
    seen = []

    def run(settings, source):
        assert source.load() == settings
        seen.append(settings)
        return 7

    monkeypatch.setattr(daemon, "run", run)
    return seen


def test_without_a_file_the_defaults_apply(highway, served, tmp_path):
    ran = highway("serve", "--no-http")
    assert (ran.code, ran.out) == (7, "")
    assert (
        ran.err == "highway: every client on this machine may connect, publish and read without a password\n"
        "highway: topics without an entry go to the log other, which keeps messages for 90d, up to 256MiB\n"
    )
    assert served[0].file.listeners == {"local": ListenerSection()}
    assert served[0].file.http is None
    highway("serve")
    assert served[1].file.http == HttpSection()


def test_the_start_does_not_say_that_nobody_may_connect_if_stored_users_may(highway, served, tmp_path):
    (tmp_path / "passwd").touch(0o600)
    (tmp_path / "c.yaml").write_text("auth: {password_file: passwd}\n")
    assert "only stored users may connect" in highway("serve", "-c", "c.yaml").err


def test_options_override_the_file(highway, served, tmp_path):
    (tmp_path / "c.yaml").write_text("data_dir: a\nlisteners: {x: {port: 5}}\n")
    highway("serve", "-c", "c.yaml", "--data-dir", "b", "--listen", "[::1]:0", "--http", "[::1]:1")
    assert served[0].data_dir == tmp_path / "b"
    assert served[0].file.listeners == {"local": ListenerSection(bind="::1", port=0)}
    assert served[0].file.http == HttpSection(bind="::1", port=1)


def test_warnings_do_not_prevent_the_start(highway, served, tmp_path):
    (tmp_path / "c.yaml").write_text(
        "insecure: true\nlisteners: {x: {bind: 0.0.0.0}}\ntopics: [{topic: a/+}, {topic: a/b}]\n"
    )
    ran = highway("serve", "-c", "c.yaml")
    assert "highway: warning: c.yaml:3:32: topics[1].topic: never decides" in ran.err
    assert "highway: every client on the network may connect" in ran.err
    assert len(served) == 1


@pytest.mark.parametrize(
    "words",
    [
        ["-c", "bad.yaml"],
        ["-c", "missing.yaml"],
        ["--listen", "0.0.0.0:1883"],
        ["--listen", "1883"],
        ["--http", "127.0.0.1:8080", "--no-http"],
        ["--http", "0.0.0.0:8080"],
        ["extra"],
    ],
)
def test_an_invalid_configuration_prevents_the_start(words, highway, served, tmp_path):
    (tmp_path / "bad.yaml").write_text("topics: [{topic: a/#/b}]\n")
    ran = highway("serve", *words)
    assert (ran.code, ran.out) == (Exit.USAGE, "")
    assert ran.err
    assert served == []


def ran_with(file, *, earlier_release=False):
    """Leave in ./highway-data what a run leaves that keeps `telemetry` for ever, or without a file a built-in one."""
    if file is not None:
        file.write_text("topics: [{topic: highway/+/telemetry, log: telemetry, retention: unlimited}]")
    settings = Source(file).load()
    open_storage(settings.data_dir).close()
    (settings.data_dir / LAST_GOOD).write_text(to_yaml(settings))
    if not earlier_release:
        record_run(settings, Source(file))


@pytest.mark.parametrize("earlier_release", [False, True])
def test_without_a_file_the_local_one_is_used_if_the_data_ran_with_it(earlier_release, highway, served, tmp_path):
    ran_with(tmp_path / "highway.yaml", earlier_release=earlier_release)
    assert "highway: using highway.yaml" in highway("serve", "--listen", "127.0.0.1:5").err
    assert (served[0].logs[0].retention_ms, served[0].file.listeners["local"].port) == (None, 5)


@pytest.mark.parametrize(("earlier_release", "named"), [(False, "site.yaml"), (True, LAST_GOOD)])
def test_data_that_ran_with_another_file_stops_the_start(earlier_release, named, highway, served, tmp_path):
    ran_with(tmp_path / "site.yaml", earlier_release=earlier_release)
    (tmp_path / "highway.yaml").write_text("topics: []")
    ran = highway("serve")
    assert (ran.code, served) == (Exit.USAGE, [])
    assert ran.err.splitlines()[0].endswith(named)


@pytest.mark.parametrize("earlier_release", [False, True])
def test_data_that_ran_without_a_file_goes_on_without_one(earlier_release, highway, served, tmp_path):
    ran_with(None, earlier_release=earlier_release)
    (tmp_path / "highway.yaml").write_text("topics: []")
    assert "to use highway.yaml, add: -c" in highway("serve").err
    assert served == [Source().load()]


def test_a_restored_directory_remembers_its_file_also_if_that_is_gone(highway, served, tmp_path):
    ran_with(tmp_path / "highway.yaml")
    for words in (["create", "saved"], ["verify", "saved"], ["restore", "saved", "restored"]):
        assert highway("backup", *words).code == 0
    (tmp_path / "highway.yaml").unlink()
    assert "highway.yaml, which is gone" in highway("serve", "--data-dir", "restored").err
    assert served == []


def test_a_backup_remembers_that_an_earlier_release_ran_with_a_file(highway, served, tmp_path):
    ran_with(tmp_path / "site.yaml", earlier_release=True)
    for words in (["create", "saved"], ["restore", "saved", "restored"]):
        assert highway("backup", *words).code == 0
    ran = highway("serve", "--data-dir", "restored")
    assert (ran.code, served) == (Exit.USAGE, [])
    assert ran.err.splitlines()[0].endswith("name that file with -c")
    (tmp_path / "site.yaml").rename(tmp_path / "highway.yaml")
    assert "highway: using highway.yaml" in highway("serve", "--data-dir", "restored").err
