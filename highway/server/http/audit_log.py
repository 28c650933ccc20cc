"""Logs who has asked for each change, and with which result.

    change by nina: POST /api/v1/alarms/ack topic='cold/fish' status=200

Bodies and unknown parameters are never logged, because they may hold secrets. A route that takes its changes from the
body describes them with `log_detail`.
"""

import logging
from collections.abc import Iterator

from aiohttp import web

from highway.foundations.log_lines import about

from .authorisation import READING_METHODS
from .callers import CALLER, FORWARDED_HEADER, SOCKET
from .openapi import query_parameters
from .problems import Handler, peer_of

logger = logging.getLogger("highway.server")

_CHANGES_NOTHING = ("/api/v1/config/plan",)  # a POST only because it has a body


@web.middleware
async def log_changes(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Log each change, including a refused or failed one. This must be the first middleware, to see every status."""
    resource = request.match_info.route.resource  # None for an unknown path or method
    if request.method in READING_METHODS or resource is None or resource.canonical in _CHANGES_NOTHING:
        return await handler(request)
    status = "failed"  # a handler that raises may have made a part of the change
    try:
        response = await handler(request)
        status = str(response.status)
        return response
    finally:
        _log_request(request, resource.canonical, status)


def log_detail(request: web.Request, text: str, *values: object) -> None:
    """Log a part of a change under the caller's name. `text` has a placeholder such as `%r` for each value."""
    logger.info("change by %s: " + text, request[CALLER].name, *values)  # noqa: G003  the log shortens each value


def _log_request(request: web.Request, route: str, status: str) -> None:
    caller = request.get(CALLER)
    if caller is None:
        # Anyone can send this. With a peer and without the sender's own text, the log only counts the repeats.
        peer = about(peer=peer_of(request))
        logger.info("change by (unknown): %s %s status=%s", request.method, route, status, extra=peer)
        return
    if caller == SOCKET and FORWARDED_HEADER in request.headers:
        return  # the node that received the request logs it, with the real caller
    # The path stays percent-encoded, so that a name in it can't pass for a parameter or a status.
    words = [request.method, request.rel_url.raw_path, *_known_parameters(request)]
    log_detail(request, "%s " * len(words) + "status=%s", *words, status)


def _known_parameters(request: web.Request) -> Iterator[str]:
    for name in query_parameters(request) or ():
        if values := request.query.getall(name, ()):
            yield f"{name}={','.join(map(repr, values))}"
