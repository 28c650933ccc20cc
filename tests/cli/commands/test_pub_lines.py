"""Read lines from pipes and files in pieces."""

import os
import select
import threading

import pytest

from highway.cli.commands.pub import read_lines
from highway.cli.console.exits import CommandError


class IdleClient:
    """A client to which the broker sends nothing."""

    max_packet_bytes = 100_000
    refusal = ""
    is_settled = False

    def settle(self):
        self.is_settled = True

    def wait_for_file(self, fd):
        select.select([fd], [], [])


@pytest.mark.parametrize(
    ("data", "lines"),
    [(b"", []), (b"a", [b"a"]), (b"a\n", [b"a"]), (b"a\n\nb", [b"a", b"b"]), (b"\xff\x00\n", [b"\xff\x00"])],
)
def test_a_file_is_read_line_by_line_without_empty_lines(data, lines, tmp_path):
    (tmp_path / "f").write_bytes(data)
    with (tmp_path / "f").open("rb") as file:
        assert list(read_lines(IdleClient(), file.fileno())) == lines


def test_a_long_line_is_refused_before_its_end_and_after_the_earlier_lines_are_acknowledged(tmp_path):
    (tmp_path / "f").write_bytes(b"a\n\n" + b"x" * 1_000_000)
    client = IdleClient()
    with (tmp_path / "f").open("rb", buffering=0) as file:
        found = read_lines(client, file.fileno())
        assert next(found) == b"a"
        with pytest.raises(CommandError, match="line 3 is longer than the broker's packet limit of 100,000 bytes"):
            next(found)
        assert file.tell() < 200_000
    assert client.is_settled


def test_a_line_may_arrive_in_pieces():
    reader, writer = os.pipe()
    found = read_lines(IdleClient(), reader)
    for piece, line in ((b"one\ntw", b"one"), (b"o\n", b"two"), (b"x" * 100_000 + b"\n", b"x" * 100_000)):
        thread = threading.Thread(target=os.write, args=(writer, piece))
        thread.start()
        assert next(found) == line
        thread.join()
    os.close(writer)
    assert list(found) == []
    os.close(reader)
