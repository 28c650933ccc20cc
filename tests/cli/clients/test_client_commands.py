"""`pub`, `sub` and `fetch` without a broker."""

import socket

import click
import pytest

from highway.cli.commands.sub import replay_filter
from highway.cli.console.exits import Exit
from highway.cli.console.positions import POSITION


@pytest.fixture
def closed_port():
    """A port without a listener. It is bound, so that no other process can use it."""
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["pub", "-m", "x"], "Missing option '-t'"),
        (["pub", "-t", "a/#", "-m", "x"], "invalid topic 'a/#': a wildcard in a topic name"),
        (["pub", "-t", "", "-m", "x"], "invalid topic '': an empty topic name"),
        (["pub", "-t", "a"], "exactly one of -m, -f, -l and -n"),
        (["pub", "-t", "a", "-m", "x", "-n"], "exactly one of -m, -f, -l and -n"),
        (["pub", "-t", "a", "-q", "3", "-m", "x"], "3 is not in the range 0<=x<=2"),
        (["pub", "-t", "a", "-m", "x", "-P"], "--password needs a user name (-u)"),
        (["pub", "-t", "a", "-m", "x", "-u", "me", "-P", "secret"], "-P takes no value: leave the password out"),
        (["fetch", "a", "1", "-P", "secret", "-u", "me"], "-P takes no value: leave the password out"),
        (["pub", "-t", "a", "-m", "x", "more"], "unexpected extra argument (more)"),
        (["sub"], "Missing option '-t'"),
        (["sub", "-t", "a", "-c"], "-c needs -i"),
        (["sub", "-t", "a", "-t", "a/#/b"], "invalid topic 'a/#/b': a '#' that is not alone in the last level"),
        (["sub", "-t", "a", "--from", "yesterday"], "<from> is earliest, latest, an offset (1234)"),
        (["sub", "-t", "a", "-C", "0"], "0 is not in the range x>=1"),
        (["sub", "-t", "a", "-W", "0"], "0.0 is not in the range x>0"),
        (["fetch", "a/+", "1"], "invalid topic 'a/+': a wildcard in a topic name"),
        (["fetch", "a"], "Missing argument 'OFFSET'"),
        (["fetch", "a", "x"], "'OFFSET': 'x'"),
        (
            ["pub", "-t", "a", "-n", "--cafile", "gone"],
            "Invalid value for --cafile: gone can't be used: No such file or directory",
        ),
        (["pub", "-t", "a", "-n", "--cafile", "."], "Invalid value for --cafile: . can't be used: "),
        (["sub", "-t", "a", "--cert", "x"], "--cert and --key need --cafile"),
        (["sub", "-t", "a", "--key", "x"], "--cert and --key need --cafile"),
        (["fetch", "a", "1", "--cafile", "x", "--key", "x"], "--key needs --cert"),
        (["pub", "-t", "a", "-m", "x", "-h", "a..b"], "'a..b' is not a host name"),
        (["sub", "-t", "a", "-h", "\udcff"], "is not a host name"),
        (["bench", "publish", "-h", "a..b"], "'a..b' is not a host name"),
        (["sub", "-t", "a", "-i", "i" * 65_536], "Invalid value for --id: it has more than 65535 bytes"),
        (
            ["pub", "-t", "a", "-m", "x", "-u", "u" * 65_536],
            "Invalid value for --username: it has more than 65535 bytes",
        ),
        (["pub", "-t", "a", "-f", "/dev/zero"], "/dev/zero is too long for one message"),
        (["pub", "-u", "me", "-P", "-t", "a", "-m", "{temp:", "5}"], "A value with spaces needs quotes"),
    ],
)
def test_wrong_usage_is_reported(words, message, highway):
    ran = highway(*words)
    assert (ran.code, ran.out) == (Exit.USAGE, "")
    assert message in ran.err
    assert "secret" not in ran.err


@pytest.mark.parametrize("words", [["pub", "-t", "a", "-m", "x"], ["sub", "-t", "a"], ["fetch", "a", "1"]])
def test_a_missing_broker_is_an_error(words, highway, closed_port):
    ran = highway(*words, "-p", str(closed_port))
    assert (ran.code, ran.out) == (Exit.FAILURE, "")
    assert ran.err.startswith(f"Error: no connection to 127.0.0.1:{closed_port}: ")
    assert ran.err.endswith("is a broker running there?\n")


def test_a_missing_file_is_reported_before_connecting(highway, closed_port):
    ran = highway("pub", "-p", str(closed_port), "-t", "a", "-f", "nope")
    assert (ran.code, ran.err) == (Exit.FAILURE, "highway: can't use nope: No such file or directory\n")


@pytest.mark.parametrize(
    ("start", "topic_filter", "expected"),
    [
        ("earliest", "a/#", "$replay/earliest/a/#"),
        ("-5", "a", "$replay/-5/a"),
        ("2h", "$share/g/a/+", "$share/g/$replay/2h/a/+"),
        ("@2026-11-29T18:00:00Z", "a", "$replay/@2026-11-29T18:00:00Z/a"),
    ],
)
def test_the_from_option_becomes_part_of_the_filter(start, topic_filter, expected):
    assert replay_filter(start, topic_filter) == expected


@pytest.mark.parametrize("start", ["", "-0", "1.5", "@", "2x", "Earliest"])
def test_an_invalid_from_is_wrong_usage(start):
    with pytest.raises(click.BadParameter):
        POSITION(start)
