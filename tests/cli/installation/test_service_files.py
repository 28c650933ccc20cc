"""What root's check accepts, the installed broker can read. The files of the machine are below a folder of the test."""

import grp
import json
import os
import pwd
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from highway.cli.commands import reload
from highway.cli.console.exits import Exit
from highway.errors import ConfigError
from highway.foundations import installed
from tests.harness.broker_process import ROOT
from tests.harness.certificates import Authority
from tests.harness.machine import needs_root

pytestmark = [pytest.mark.slow, needs_root]
USER, OTHER_GROUP = "daemon", "mail"  # every Linux has them
TOKEN = "http: {token: {file: token}}"


@pytest.fixture
def machine(monkeypatch):
    """The root folder of a machine with the unit. Other users can't enter the folders of pytest."""
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        monkeypatch.setenv(installed.ROOT, name)
        monkeypatch.delenv("SUDO_USER", raising=False)
        unit = (ROOT / "systemd/highway.service").read_text().replace("User=highway", f"User={USER}")
        write(root / "lib/systemd/system/highway.service", unit)
        write(root / "etc/highway/highway.yaml", TOKEN)
        write(root / "etc/highway/token", "a" * 32, 0o600)
        (root / "var/lib/highway").mkdir(parents=True)
        for folder in (root, root / "etc", root / "etc/highway"):
            folder.chmod(0o755)
        yield root


def write(path, text, mode=0o644):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)
    return path


def can_read(path):
    account = pwd.getpwnam(USER)
    return subprocess.call(["test", "-r", path], user=account.pw_uid, group=account.pw_gid, extra_groups=[]) == 0


def repair(highway, *files):
    """Check that exactly these files are refused, and that the printed commands repair them."""
    assert not any(map(can_read, files))
    ran = highway("config", "check")
    assert ran.code == Exit.USAGE
    assert sorted(re.findall(r"the service can't read ([^\s,]+)", ran.err)) == sorted(map(str, files))
    for command in re.findall(r"run: (.*)", ran.err):
        subprocess.run(command, shell=True, check=True)
    assert all(map(can_read, files))
    assert highway("config", "check").code == 0


def test_the_printed_commands_repair_every_file_of_a_configuration(highway, machine):
    folder = machine / "etc/highway"
    authority = Authority(folder / "tls")
    cafile = folder / "tls/ca.pem"
    sink = {"topics": ["#"], "http": {"url": "https://localhost/", "cafile": "tls/ca.pem"}}
    drop_in = write(folder / "conf.d/more.yaml", json.dumps({"sinks": {"web": sink}}), 0o600)
    write(folder / "highway.yaml", TOKEN + "\nauth: {password_file: passwd}\ntopics: topics.yaml")
    files = [write(folder / "passwd", "", 0o600), write(folder / "topics.yaml", "[]", 0o600), folder / "token"]
    for closed in authority.directory, drop_in.parent:
        closed.chmod(0o700)
    ids = os.getresuid(), os.getresgid(), os.getgroups()
    repair(highway, *files, cafile, drop_in, drop_in.parent)
    assert (os.getresuid(), os.getresgid(), os.getgroups()) == ids


def test_the_folders_on_the_way_of_a_link_count(highway, machine):
    token, certbot = machine / "etc/highway/token", machine / "etc/letsencrypt"
    write(certbot / "archive/site/key1", "a" * 32, 0o600)
    (certbot / "live/site").mkdir(parents=True)
    (certbot / "live/site/key").symlink_to("../../archive/site/key1")
    token.unlink()
    token.symlink_to(certbot / "live/site/key")
    for name in "live", "archive":
        (certbot / name).chmod(0o700)
    repair(highway, token)


def test_a_group_of_another_service_is_joined_and_not_replaced(highway, machine):
    key = write(machine / "etc/private-key", "a" * 32, 0o640)
    shutil.chown(key, group=OTHER_GROUP)
    write(machine / "etc/highway/highway.yaml", f"http: {{token: {{file: {key}}}}}")
    assert f"run: usermod --append --groups {OTHER_GROUP} {USER} && " in highway("config", "check").err
    drop_ins = machine / "etc/systemd/system/highway.service.d"
    write(drop_ins / "a.conf", f"[Service]\nSupplementaryGroups = {OTHER_GROUP}")
    assert highway("config", "check").code == 0
    write(drop_ins / "b.conf", "[Service]\nSupplementaryGroups=")
    assert highway("config", "check").code == Exit.USAGE


def test_the_groups_of_the_user_count(highway, machine, monkeypatch):
    shutil.chown(write(machine / "etc/highway/token", "a" * 32, 0o640), group=OTHER_GROUP)
    monkeypatch.setattr(os, "getgrouplist", lambda _, gid: [gid, grp.getgrnam(OTHER_GROUP).gr_gid])
    assert highway("config", "check").code == 0


def test_a_folder_that_the_unit_hides_is_named(highway, machine):
    token = machine / "etc/highway/token"
    token.unlink()
    token.symlink_to(write(machine / "home/token", "a" * 32, 0o600))
    assert f"its unit hides {machine / 'home'}" in highway("config", "check").err
    repair(highway, token)


def test_without_a_unit_the_owner_of_the_data_counts(highway, machine):
    shutil.rmtree(machine / "lib")
    assert highway("config", "check").code == 0
    shutil.chown(machine / "var/lib/highway", USER)
    repair(highway, machine / "etc/highway/token")


def test_an_instance_is_checked_once_it_has_data_and_a_draft_is_not(highway, machine):
    shutil.copy(ROOT / "systemd/highway@.service", machine / "lib/systemd/system")
    file = write(machine / "etc/highway/site7.yaml", TOKEN)
    assert highway("config", "check", file).code == 0
    (machine / "var/lib/highway-site7").mkdir()
    assert "useradd --system --user-group highway-site7 && chgrp highway-site7 " in highway("config", "check", file).err


def test_other_commands_explain_it_in_the_same_way(highway, machine, monkeypatch):
    def refuse(*_, **__):
        raise ConfigError(["token can't be read"])

    monkeypatch.setattr(reload, "ask", refuse)
    monkeypatch.setattr("highway.cli.commands.config.ask", refuse)
    monkeypatch.setenv("SUDO_USER", "alice")
    (problem,) = json.loads(highway("config", "check", "--json").out)["problems"]
    token = machine / "etc/highway/token"
    assert problem.endswith(f"run: sudo chgrp {USER} {token} && sudo chmod g+r {token}")
    for words in ("sink", "test", "mail"), ("reload",), ("config", "diff"):
        ran = highway(*words)
        assert (ran.code, problem in ran.err) == (Exit.USAGE, True)
