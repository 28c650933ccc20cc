"""Text files as editors save them, and files that are no text."""

import errno
import os
import pwd
import re
import tracemalloc
from pathlib import Path

import pytest

from highway.config import Source
from highway.config.auth.mosquitto_acl import convert_acl
from highway.config.auth.passwords import PasswordFileError, load_passwords
from highway.config.files.secret_files import SecretError, read_secret
from highway.config.files.text_files import TextFileError, numbered_lines, read_text
from highway.config.tls.preshared_keys import KeyFileError, read_key_file


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_every_byte_order_mark_and_line_end_gives_the_same_content(encoding, end, tmp_path):
    path = tmp_path / "file"
    path.write_bytes(f"\ufeffdata_dir: /küche{end}{end}insecure: true{end}".encode(encoding))
    assert list(numbered_lines(read_text(path, 1000))) == [(1, "data_dir: /küche"), (2, ""), (3, "insecure: true")]
    assert Source(path).load().file.data_dir == "/küche"
    path.write_bytes(f"\ufeffsesame{end}".encode(encoding))
    path.chmod(0o600)
    assert read_secret(path).value == "sesame"


@pytest.mark.parametrize(
    ("data", "place"),
    [
        ("a\r\n# küche".encode("cp1252"), "2:4"),
        ("a\r# küche".encode("cp1252"), "2:4"),
        (b"\xef\xbb\xbfa\n\n\xfc", "3:1"),
        ("a\nbc".encode("utf-16")[:-1], "2:2"),
        ("sesame".encode("utf-16-le"), "1:2"),
        ("sesame".encode("utf-16-be"), "1:1"),
        ("\ufeffsesame".encode("utf-32-le"), "1:1"),
        ("\ufeffsesame".encode("utf-32-be"), "1:3"),
    ],
)
def test_another_encoding_is_refused_with_its_place(data, place, tmp_path):
    path = tmp_path / "file"
    path.write_bytes(data)
    path.chmod(0o600)
    expected = f"file:{place}: this line .*; save the file as UTF-8"
    with pytest.raises(TextFileError, match=expected):
        read_text(path, 1000)
    with pytest.raises(SecretError, match=expected):
        read_secret(path)


def password_errors(path):
    try:
        load_passwords(path)
    except PasswordFileError as error:
        return str(error)
    return ""


def key_errors(path):
    try:
        read_key_file(path)
    except KeyFileError as error:
        return str(error)
    return ""


def acl_errors(path):
    errors = convert_acl(read_text(path, 1000, errors="replace")).errors
    return "\n".join(f"{path}:{number}: {text}" for number, text in errors)


@pytest.mark.parametrize(
    ("errors_in", "line"),
    [
        (password_errors, f"jörg:SHA256$prefix$${'0' * 64}"),
        (key_errors, f"jörg:{'ab' * 16}"),
        (acl_errors, "user jörg"),
    ],
)
def test_a_stray_byte_is_harmless_only_in_a_comment(errors_in, line, tmp_path):
    path = tmp_path / "file"
    path.touch(0o600)
    path.write_bytes(b"# K\xfcche\0\n" + line.encode())
    assert errors_in(path) == ""
    for encoding in "cp1252", "utf-16-le", "utf-16-be", "utf-32":
        path.write_bytes(f"# Küche\n{line}\n".replace("ö", "ö" if encoding == "cp1252" else "o").encode(encoding))
        assert re.search(r"file:2\b.* is not UTF-8 text; save the file as UTF-8", errors_in(path))


@pytest.mark.parametrize("call", ["stat", "open"], ids=["closed folder", "closed file"])
@pytest.mark.parametrize("has_name", [True, False])
def test_a_refusal_names_the_user(call, has_name, tmp_path, monkeypatch):
    """After `sudo highway reload`, it is the broker who may not read the file, and not root."""

    def refuse(*_, **__):
        raise PermissionError(errno.EACCES, "Permission denied")

    path = tmp_path / "token"
    path.touch(0o600)
    users = {997: pwd.struct_passwd(("highway", "x", 997, 997, "", "/", ""))} if has_name else {}
    expected = f"token can't be read: Permission denied for the user {'highway' if has_name else 997}; check the owner"
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: 997)
        patch.setattr(pwd, "getpwuid", users.__getitem__)
        patch.setattr(Path, call, refuse)
        with pytest.raises(TextFileError, match=expected):
            read_text(path, 1000)
        with pytest.raises(SecretError, match=expected):
            read_secret(path)


def test_a_large_file_is_refused_before_it_is_read(tmp_path):
    path = tmp_path / "image"
    path.touch(0o600)
    os.truncate(path, 3 * 10**9)
    tracemalloc.start()
    try:
        with pytest.raises(SecretError, match="has more than 1MiB"):
            read_secret(path)
        assert tracemalloc.get_traced_memory()[1] < 500_000
    finally:
        tracemalloc.stop()
