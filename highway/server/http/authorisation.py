"""Decides which HTTP requests are allowed.

On the unix socket, every request is allowed, because only the broker's user can open the socket. Over TCP, a request
must present the token if one is configured, except for `/` and `_OPEN_PATHS`. The read-only token allows only GET and
HEAD.

If no token is configured, the TCP listener is on the loopback interface. Requests from other sites' web pages are then
refused. Most changes are refused too, if MQTT clients are subject to logins or access rules.
"""

import asyncio
import hmac
from collections.abc import Callable
from pathlib import Path
from typing import cast
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.typedefs import Middleware

from highway.config.access import HttpTokens
from highway.config.files.secret_files import Secret
from highway.config.files.units import is_loopback
from highway.config.settings import Settings

from .problems import Handler, HttpProtocol, Problem

# Request key: whether the caller may read everything. Versions of aiohttp that have RequestKey warn about string keys,
# which would fail the request in a program that turns warnings into errors.
AUTHORISED = web.RequestKey("authorised", bool) if hasattr(web, "RequestKey") else "authorised"
# Request key: the token that the caller would need to make changes (see `models.Rights`). Unset if none is needed.
LACKS = web.RequestKey("lacks", str) if hasattr(web, "RequestKey") else "lacks"

# Paths that need no token: the dashboard's files, because the page itself asks for the token, and the health checks for
# load balancers.
_OPEN_PATHS = ("/dashboard/", "/livez", "/readyz")
_READING = ("GET", "HEAD")
# Routes that may make changes even if no token is configured, because existing programs rely on that. Add a route only
# if it is less powerful than one of these: for example, `skip` does less than deleting the session.
_CHANGES_WITHOUT_TOKEN = (
    "/api/v1/disconnect",
    "/api/v1/sessions/{client}",
    "/api/v1/sessions/{client}/reset",
    "/api/v1/sessions/{client}/skip",
    "/api/v1/bridges/{bridge}/pause",
    "/api/v1/bridges/{bridge}/resume",
)
# Routes whose handlers refuse all requests over TCP. `_refuse_changes` lets these through to their handlers, because
# its advice to configure a token wouldn't help.
_SOCKET_ONLY = (
    "/api/v1/config/plan",
    "/api/v1/imports",
    "/api/v1/reload",
    "/api/v1/retention/trim",
    "/api/v1/sinks/{sink}/trial",
)


def authorise(
    token: Callable[[], HttpTokens] | str | None, settings: Callable[[], Settings] | None = None
) -> Middleware:
    """Return the middleware that sets AUTHORISED, and refuses requests that are not allowed.

    `token` is a function that returns the current tokens, or a fixed token. `settings` returns the current
    configuration.
    """
    fixed = HttpTokens(Secret(Path(), token) if isinstance(token, str) else None)

    @web.middleware
    async def authorised(request: web.Request, handler: Handler) -> web.StreamResponse:
        over_tcp = is_over_tcp(request.transport)
        tokens = token() if callable(token) else fixed
        if over_tcp and tokens.full is None:
            _refuse_foreign_pages(request)
            if settings is not None and _restricts_clients(settings()):
                request[LACKS] = "configured token"
                _refuse_changes(request)
        may_change = not over_tcp or tokens.full is None or _has_token(request, tokens.full)
        if not may_change:
            request[LACKS] = "full token"
        is_allowed = request[AUTHORISED] = may_change or _has_token(request, tokens.read_only)
        cast("HttpProtocol", request.protocol).is_trusted |= is_allowed
        if not is_allowed and request.path != "/" and not request.path.startswith(_OPEN_PATHS):
            raise Problem(401, "token wanted", "send `Authorization: Bearer TOKEN` with the token of `http: token:`")
        if is_allowed and not may_change and request.method not in _READING:
            raise Problem(403, "read-only token", "this token can only read; use the token of `http: token:`")
        return await handler(request)

    return authorised


def is_over_tcp(transport: asyncio.BaseTransport | None) -> bool:
    """Whether a connection uses TCP and not the unix socket. One that is already lost counts as TCP."""
    return transport is None or isinstance(transport.get_extra_info("sockname"), tuple)


def require_unix_socket(request: web.Request) -> None:
    """Refuse a request over TCP."""
    if is_over_tcp(request.transport):
        raise Problem(403, "only through the socket", "served on the socket in the data directory only")


def _restricts_clients(settings: Settings) -> bool:
    """Whether the configuration limits who may connect over MQTT, or what clients may do."""
    auth, listeners = settings.auth, settings.file.listeners.values()
    has_logins = auth.checks_names or bool(auth.plugins) or not auth.accepts_anonymous
    has_only_private_sockets = all(one.socket is not None and one.socket_access != "all" for one in listeners)
    return has_logins or has_only_private_sockets or settings.broker.acl is not None


def _refuse_changes(request: web.Request) -> None:
    """Refuse a change without a token, which would let any local user bypass the MQTT logins and access rules."""
    resource = request.match_info.route.resource  # None for an unknown path or method
    if request.method in _READING or resource is None:
        return
    if resource.canonical not in (*_CHANGES_WITHOUT_TOKEN, *_SOCKET_ONLY):
        raise Problem(
            403,
            "no token configured",
            "this broker has logins or access rules, so this change needs a token: set `http: token: {file: ...}` and "
            "run `highway reload`; or use the `highway` command, or admin.sock in the data directory",
        )


def _refuse_foreign_pages(request: web.Request) -> None:
    """Refuse requests that another site's web page sends to the loopback interface, through a local browser.

    Such a request has a foreign `Host` name that resolves to 127.0.0.1 (DNS rebinding), or a foreign `Origin`.
    """
    try:
        host = urlsplit(f"//{request.host}").hostname or ""
    except ValueError:
        host = ""
    if not is_loopback(host):
        raise Problem(403, "another host", f"wrong host {request.host!r}; use localhost or 127.0.0.1")
    origin = request.headers.get("Origin")
    if origin not in (None, f"http://{request.host}"):
        raise Problem(403, "another origin", f"pages of {origin} have no access")


def _has_token(request: web.Request, token: Secret | None) -> bool:
    if token is None:
        return False
    scheme, _, shown = request.headers.get("Authorization", "").partition(" ")
    is_equal = hmac.compare_digest(shown.strip().encode("utf-8", "surrogateescape"), token.value.encode())
    return scheme.lower() == "bearer" and is_equal
