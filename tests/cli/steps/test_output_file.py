"""`-o` never replaces a stream, and only one command at a time writes a file. Private links stand in for devices."""

import errno
import fcntl
import json
import os
from pathlib import Path

import pytest

from highway.cli.console.exits import CommandError, Exit
from highway.cli.steps.output_file import refuse_stream, writing_alone
from highway.exporting.export import TextOutput

EXPORT = ("export", "csv", "telemetry", "--overwrite", "-o")
QUERY = ("query", "select 1 as one", "-o")
OUT = Path("out.csv")
both_commands = pytest.mark.parametrize(
    "command", [EXPORT, pytest.param(QUERY, marks=pytest.mark.slow)], ids=["export", "query"]
)
pytestmark = pytest.mark.usefixtures("data")


def files():
    return sorted(path.name for path in Path().glob("out.*"))


@both_commands
def test_a_second_command_is_refused_while_an_export_writes(highway, monkeypatch, command):
    finish, others = TextOutput.finish, []

    def finish_after_others(output, target):
        monkeypatch.setattr(TextOutput, "finish", finish)
        others.extend([highway(*command, OUT), highway(*EXPORT, OUT.absolute(), "--restart")])
        finish(output, target)

    monkeypatch.setattr(TextOutput, "finish", finish_after_others)
    assert highway(*EXPORT, OUT).code == 0
    assert [(ran.code, "another command still writes" in ran.err) for ran in others] == [(Exit.REFUSED, True)] * 2
    assert (len(OUT.read_text().splitlines()), files()) == (101, ["out.csv"])


def test_neither_the_lock_file_of_a_killed_export_nor_the_lock_of_a_script_is_in_the_way(highway):
    Path("out.csv.partial.lock").touch()
    with Path("out.csv.lock").open("w") as script:
        fcntl.flock(script, fcntl.LOCK_EX)
        assert highway(*EXPORT, OUT).code == 0
    assert files() == ["out.csv", "out.csv.lock"]


def test_an_export_works_without_locks(highway, monkeypatch):
    def unsupported(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", unsupported)
    assert (highway(*EXPORT, OUT).code, files()) == (0, ["out.csv"])


def test_a_lock_file_that_its_holder_has_just_deleted_is_replaced(tmp_path, monkeypatch):
    flock = fcntl.flock

    def after_the_holder_has_ended(fd, how):
        monkeypatch.setattr(fcntl, "flock", flock)
        (tmp_path / "out.partial.lock").unlink()
        flock(fd, how)

    monkeypatch.setattr(fcntl, "flock", after_the_holder_has_ended)
    with writing_alone(tmp_path / "out"), pytest.raises(CommandError), writing_alone(tmp_path / "out"):
        pass


@pytest.mark.slow
def test_a_query_holds_no_lock_while_it_computes(highway, monkeypatch):
    from highway.exporting import sql  # slow to import

    run_query, codes = sql.run_query, []
    monkeypatch.setattr(sql, "run_query", lambda *given: codes.append(highway(*EXPORT, OUT).code) or run_query(*given))
    assert (highway(*QUERY, OUT).code, codes) == (0, [0])


@both_commands
def test_a_named_pipe_is_not_replaced(highway, command):
    os.mkfifo(OUT)
    ran = highway(*command, OUT)
    assert (ran.code, "leave out -o" in ran.err, OUT.is_fifo()) == (Exit.REFUSED, True, True)


def test_an_empty_name_from_an_unset_variable_is_refused(highway):
    ran = highway(*EXPORT, "")
    assert (ran.code, "name a file" in ran.err) == (Exit.USAGE, True)


@both_commands
def test_links_to_a_redirected_file_descriptor_are_not_replaced(highway, command):
    with Path("redirected").open("w") as file:
        Path("stdout").symlink_to(f"/dev/fd/{file.fileno()}")
        OUT.symlink_to("stdout")
        assert (highway(*command, OUT).code, OUT.is_symlink()) == (Exit.REFUSED, True)
        with pytest.raises(CommandError, match="not a regular file"):
            refuse_stream(Path("stdout").readlink())


@both_commands
def test_the_null_device_is_accepted_and_stays(highway, command):
    OUT.symlink_to(os.devnull)
    ran = highway(*command, OUT, *["--json"] * (command == EXPORT))
    assert (ran.code, OUT.is_symlink(), files()) == (0, True, ["out.csv"])
    assert command == QUERY or json.loads(ran.out)["records"] == 100


def test_a_link_to_a_file_is_replaced_and_that_file_is_kept(highway):
    Path("fd").mkdir()
    Path("fd/1").write_text("last month")
    OUT.symlink_to("fd/1")
    assert highway(*EXPORT, OUT).code == 0
    assert (OUT.is_symlink(), Path("fd/1").read_text()) == (False, "last month")


def test_a_dash_names_a_file(highway):
    assert highway(*EXPORT, "-").code == 0
    assert Path("-").read_text().startswith("offset,")
