"""The errors of a data directory in which `admin.sock` can't be created."""

import errno
import os
import socket

import pytest

from highway.errors import DataDirectoryError
from highway.server.http.server import _listen_unix


@pytest.fixture(autouse=True)
def _failing_bind(monkeypatch, code):
    def bind(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(socket.socket, "bind", bind)


@pytest.mark.parametrize("code", [errno.EIO, errno.EPERM, errno.EOPNOTSUPP])
def test_a_file_system_without_sockets_is_named_with_the_remedy(tmp_path):
    with pytest.raises(DataDirectoryError, match=r"/admin\.sock: .*exFAT.*move the data directory"):
        _listen_unix(tmp_path / "admin.sock")


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EACCES])
def test_another_failure_keeps_its_reason_and_names_the_path(tmp_path, code):
    with pytest.raises(OSError, match=rf"{os.strerror(code)}: .*/admin\.sock"):
        _listen_unix(tmp_path / "admin.sock")
