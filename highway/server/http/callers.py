"""Who has sent an HTTP request. `authorisation.py` decides what that caller may do."""

import hmac
from collections.abc import Iterator
from typing import NamedTuple

from aiohttp import web

from highway.config.files.secret_files import Secret
from highway.config.http_tokens import HttpTokens
from highway.config.schema import Role


class Caller(NamedTuple):
    """The sender of a request. Callers without a named token have brackets, which no configured name can have."""

    name: str
    role: Role
    is_named: bool = False


SOCKET = Caller("(socket)", "admin")
LOCAL = Caller("(local)", "admin")  # over TCP, while the broker has no token, logins or rules

CALLER = web.RequestKey("caller", Caller)  # unset if the request lacks a valid token
# Marks a request that another node of the cluster has forwarded. It is answered locally, and not forwarded again.
FORWARDED_HEADER = "Highway-Forwarded"


def token_holder(request: web.Request, tokens: HttpTokens) -> Caller | None:
    """Return the caller whose token a request presents, or None."""
    scheme, _, text = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() != "bearer":
        return None
    presented = text.strip().encode("utf-8", "surrogateescape")
    for secret, caller in _holders(tokens):
        if secret is not None and hmac.compare_digest(presented, secret.value.encode()):
            return caller
    return None


def _holders(tokens: HttpTokens) -> Iterator[tuple[Secret | None, Caller]]:
    yield tokens.full, Caller("(token)", "admin")
    yield tokens.read_only, Caller("(read_token)", "read")
    for name, token in tokens.named.items():
        yield token.secret, Caller(name, token.role, is_named=True)
