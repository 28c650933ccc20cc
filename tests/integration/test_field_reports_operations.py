"""Reports about operations: failed reloads, replaced files, and misspelled security settings."""

import json
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness import packets
from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import highway
from tests.harness.raw_client import RawClient

AUTH = {"anonymous": True, "acl": [{"allow": ["publish", "subscribe", "replay"], "topic": "mine/#"}]}


def topics(retention: str) -> list[dict[str, str]]:
    return [{"topic": "mine/#", "log": "mine", "retention": retention}]


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    with BrokerProcess(tmp_path_factory.mktemp("running"), topics=topics("30d"), auth=AUTH) as running:
        yield running


@pytest.fixture
def broker(running: BrokerProcess) -> Iterator[BrokerProcess]:
    """The running broker of all tests, with a new configuration for each."""
    yield running
    folder = running.config.parent
    for left in (running.config, *folder.glob("..*")):
        if left.is_dir() and not left.is_symlink():
            shutil.rmtree(left)
        else:
            left.unlink(missing_ok=True)
    running.write_config({"topics": topics("30d"), "auth": AUTH})
    assert highway("reload", "--allow-trim", "--data-dir", running.data).code == 0


def reload(broker: BrokerProcess) -> tuple[int, str]:
    """Return the exit code and all output."""
    code, out, err = highway("reload", "--data-dir", broker.data)
    return code, out.decode() + err


def text_with(broker: BrokerProcess, **changed: Any) -> str:
    """Return the broker's configuration with changed keys."""
    return json.dumps(json.loads(broker.config.read_text("utf-8")) | changed)


# Failed reloads.


def become_a_folder(path: Path) -> None:
    """Replace a file by a directory, which not even root can read as a file."""
    path.unlink()
    path.mkdir()


@pytest.mark.parametrize(
    ("spoil", "says"),
    [
        (become_a_folder, "highway.yaml"),
        (lambda path: path.unlink(), "highway.yaml"),
        (lambda path: path.write_text("auth: {acl: [\n", "utf-8"), "highway.yaml:"),
        (lambda path: path.write_text(path.read_text("utf-8").replace('"mine/#"', '"ie#"'), "utf-8"), "ie#"),
        (lambda path: path.write_text(path.read_text("utf-8").replace('"acl"', '"acls"'), "utf-8"), "acls"),
        (lambda path: path.write_text("", "utf-8"), "highway.yaml"),
    ],
    ids=["unreadable", "deleted", "syntax", "filter", "key", "empty"],
)
def test_a_failed_reload_changes_no_access_permissions(
    broker: BrokerProcess, spoil: Callable[[Path], object], says: str
) -> None:
    with broker.client("c") as client:
        assert client.subscribe(("#", 0), ("mine/a", 0)) == [0x80, 0]
        spoil(broker.config)
        code, said = reload(broker)
        assert code == 2
        assert says in said
        for one in (client, RawClient.connected(broker.port, "later")):
            assert one.subscribe(("#", 0), ("$replay/earliest/#", 0), ("mine/b", 0)) == [0x80, 0x80, 0]
            one.publish("theirs", b"x")
        client.ping()  # still connected
    checked = highway("config", "check", broker.config)
    assert checked.code == 2
    assert says in checked.err


# Replaced files. Highway reads its files on `highway reload` or SIGHUP, however they were replaced.


def write_in_place(path: Path, text: str) -> None:
    path.write_text(text, "utf-8")


def replace_by_rename(path: Path, text: str) -> None:
    fresh = path.with_suffix(".new")
    fresh.write_text(text, "utf-8")
    fresh.replace(path)


def replace_by_link(path: Path, text: str) -> None:
    """Replace the file like Kubernetes replaces a ConfigMap, by changing the second of two symbolic links."""
    for version in ("1", "2"):
        folder = path.parent / f"..{version}"
        folder.mkdir()
        shutil.copy(path, folder / path.name) if version == "1" else (folder / path.name).write_text(text, "utf-8")
    data = path.parent / "..data"
    data.symlink_to("..1")
    path.unlink()
    path.symlink_to(f"..data/{path.name}")
    other = path.parent / "..data_tmp"
    other.symlink_to("..2")
    other.replace(data)


def delete_and_write(path: Path, text: str) -> None:
    path.unlink()
    path.write_text(text, "utf-8")


def write_with_old_time(path: Path, text: str) -> None:
    before = path.stat()
    path.write_text(text, "utf-8")
    assert path.stat().st_size == before.st_size
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns - 10**12))


@pytest.mark.parametrize(
    "change", [write_in_place, replace_by_rename, replace_by_link, delete_and_write, write_with_old_time]
)
def test_a_reload_reads_the_current_file_however_it_was_replaced(
    broker: BrokerProcess, change: Callable[[Path, str], None]
) -> None:
    text = json.dumps(json.loads(broker.config.read_text("utf-8")))
    broker.config.write_text(text, "utf-8")
    change(broker.config, text.replace('"30d"', '"31d"'))
    code, said = reload(broker)
    assert code == 0, said
    assert "30d -> 31d" in said
    code, said = reload(broker)
    assert (code, "->" in said) == (0, False)


def test_an_incomplete_file_is_refused_and_the_complete_one_accepted(broker: BrokerProcess) -> None:
    text = text_with(broker, topics=topics("31d"))
    broker.config.write_text(text[: len(text) // 2], "utf-8")
    assert reload(broker)[0] == 2
    broker.config.write_text(text, "utf-8")
    code, said = reload(broker)
    assert code == 0
    assert "30d -> 31d" in said


# Misspelled security settings.


@pytest.mark.parametrize(
    ("auth", "says"),
    [
        ({"anonymos": True}, "did you mean 'anonymous'"),
        ({"anonymous": True, "acls": []}, "did you mean 'acl'"),
        ({"allow_anonymous": "false"}, "allow_anonymous"),
        ({"anonymous": "false"}, "without quotes"),
        ({"password-file": "passwd"}, "did you mean 'password_file'"),
    ],
)
def test_a_misspelled_security_section_prevents_the_start(tmp_path: Path, auth: dict[str, Any], says: str) -> None:
    broker = BrokerProcess(tmp_path, auth=auth)
    broker.spawn()
    assert broker.wait() == 2
    assert any(says in line for line in broker.stderr), broker.stderr
    assert any("auth" in line and "highway.yaml:" in line for line in broker.stderr), broker.stderr


def test_an_empty_security_section_never_opens_the_broker(tmp_path: Path) -> None:
    empty = BrokerProcess(tmp_path, auth={})
    empty.spawn()
    assert empty.wait() == 2
    passwords = tmp_path / "passwd"
    passwords.write_text("", "utf-8")
    passwords.chmod(0o600)
    with BrokerProcess(tmp_path, auth={"password_file": str(passwords)}) as broker:
        for connect in (packets.connect("c"), packets.connect("c", username="root")):
            client = RawClient(broker.port)
            client.send(connect)
            assert client.expect(0x20)[1] in (4, 5)
            client.expect_closed()
        assert broker.lines("^highway: only stored users may connect") != []


def test_the_broker_logs_at_its_start_who_may_connect(broker: BrokerProcess) -> None:
    assert broker.lines("^highway: every client on this machine may connect") != []
