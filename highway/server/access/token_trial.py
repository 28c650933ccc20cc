"""Checks a token as the broker would, but for a command, which needs no running broker."""

import asyncio
from collections.abc import Container, Mapping
from typing import Any, NamedTuple

from highway.broker.access.authentication import Identity
from highway.clock import SystemClock
from highway.config import Settings
from highway.errors import ProtocolError
from highway.foundations.log_lines import rfc3339

from .issuer_keys import IssuerKeys
from .tokens import TokenChecker, read_token, user_name


class TokenVerdict(NamedTuple):
    """Whether a token would log in, and why."""

    identity: Identity | None  # None if the token is refused
    explanation: str  # never contains the token
    warning: str = ""  # set if the token was checked with the last known keys, which may be outdated


def try_token(
    settings: Settings, token: bytes, *, listener: str = "", stored_users: Container[str] = ()
) -> TokenVerdict:
    """Verify a token with the issuer's current keys or, if they can't be fetched, with the broker's copy.

    Blocks during the fetch, and writes nothing. Bans aren't checked.
    """
    auth = settings.auth
    if auth.tokens is None or not auth.accepts_tokens_at(listener):
        return _not_accepted(settings, listener)
    keys = IssuerKeys(auth.tokens.keys, settings.data_dir)
    checker = TokenChecker(
        auth.tokens, keys, SystemClock(), lambda user: auth.has_in_files(user) or user in stored_users
    )
    try:
        parts = read_token(token, auth.tokens.issuer)
        asyncio.run(keys.fetch())
        identity = checker.check(parts, listener) or checker.refuse_unknown_key(parts)
    except ProtocolError as refusal:
        return TokenVerdict(None, refusal.detail)
    assert identity.expires_ms is not None
    explanation = f"the token is valid for user {identity.user!r} until {rfc3339(identity.expires_ms)}"
    warning = keys.fault and f"checked with the last known keys, because the current ones can't be loaded: {keys.fault}"
    return TokenVerdict(identity, explanation, warning)


def try_claims(settings: Settings, claims: Mapping[str, Any], *, user: str = "", listener: str = "") -> TokenVerdict:
    """Return who a valid token with these claims would be. `user` replaces the user name that the claims give."""
    auth = settings.auth
    if auth.tokens is None or not auth.accepts_tokens_at(listener):
        return _not_accepted(settings, listener)
    try:
        user = user or user_name(auth.tokens, claims)
    except ProtocolError as refusal:
        return TokenVerdict(None, refusal.detail)
    return TokenVerdict(Identity(user, user, listener=listener, claims=claims), f"the user is {user!r}")


def _not_accepted(settings: Settings, listener: str) -> TokenVerdict:
    if settings.auth.tokens is None:
        return TokenVerdict(None, "the configuration has no `auth.jwt`, so the broker accepts no tokens")
    return TokenVerdict(None, f"listener {listener} accepts no tokens")
