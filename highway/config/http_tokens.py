"""Reads and checks the tokens of the HTTP API: the two shared ones, and the named ones of `http.tokens`."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from highway.config.files.secret_files import Secret, is_missing, read_token
from highway.config.files.yaml_loader import Document
from highway.config.problems import KeyPath
from highway.config.schema import HttpSection, Role

_TOKEN = re.compile(r"[\x21-\x7e]{16,}")
# What the configuration's warning and the HTTP port's refusal say while `Settings.locks_http`.
HOW_TO_UNLOCK = (
    "this broker has logins or access rules, so its dashboard, API and metrics are closed until it has a token; run "
    "`(umask 077; openssl rand -hex 24 > http-token)` in the configuration's folder, let the broker's user read that "
    "file, add `token: {file: http-token}` to `http:`, and reload or restart; the `highway` commands need no token"
)


@dataclass(frozen=True, slots=True)
class NamedToken:
    """The token of one person or program."""

    secret: Secret
    role: Role


@dataclass(frozen=True, slots=True)
class HttpTokens:
    """The HTTP API's tokens, as read from their files when the configuration was loaded."""

    full: Secret | None = None
    read_only: Secret | None = None
    named: Mapping[str, NamedToken] = field(default_factory=dict)


def read_tokens(http: HttpSection | None) -> HttpTokens:
    """Read the token files that the `http` section names. Raises SecretError.

    A named token without its file is left out. Operators delete the file to lock someone out, and an error would make
    the reload keep the old token.
    """
    if http is None:
        return HttpTokens()
    full = None if http.token is None else read_token(Path(http.token.file))
    read_only = None if http.read_token is None else read_token(Path(http.read_token.file))
    named = {
        name: NamedToken(read_token(Path(entry.file)), entry.role)
        for name, entry in (http.tokens or {}).items()
        if not is_missing(Path(entry.file))
    }
    return HttpTokens(full, read_only, named)


def token_files(http: HttpSection | None) -> list[Path]:
    """Return the files of all tokens, including missing ones."""
    if http is None:
        return []
    entries = [http.token, http.read_token, *(http.tokens or {}).values()]
    return [Path(entry.file) for entry in entries if entry is not None]


def check_tokens(document: Document, http: HttpSection) -> None:
    """Report tokens that are weak, missing, or equal to another one, and those that restrict nothing."""
    tokens = read_tokens(http)
    keys_by_value: dict[str, str] = {}
    for key, secret in ("token", tokens.full), ("read_token", tokens.read_only):
        if secret is not None:
            _check_form(document, ("http", key), secret)
            keys_by_value[secret.value] = key
    if tokens.read_only is not None and (tokens.full is None or tokens.full.value == tokens.read_only.value):
        document.add(("http", "read_token"), "restricts nothing unless `token` is set to a different secret")
    if http.tokens and tokens.full is None:
        text = "restricts nothing unless `token` is set; add `token: {file: ...}` to `http`"
        document.add(("http", "tokens"), text, document.key_mark_of(("http", "tokens")))
    for name in http.tokens or ():
        path: KeyPath = ("http", "tokens", name)
        if name not in tokens.named:
            # The file isn't named, because the operator may have written the token in its place.
            document.warn(path, "its file is missing, so this token doesn't work; create the file, or delete the entry")
            continue
        secret = tokens.named[name].secret
        _check_form(document, path, secret)
        if twin := keys_by_value.get(secret.value):
            document.add(path, f"has the same secret as `{twin}`; generate another one with `openssl rand -hex 24`")
        keys_by_value.setdefault(secret.value, f"tokens.{name}")


def _check_form(document: Document, path: KeyPath, token: Secret) -> None:
    if not _TOKEN.fullmatch(token.value):
        text = f"{token.path}: a token has 16 or more letters, digits and signs, on one line without spaces"
        document.add((*path, "file"), text)
