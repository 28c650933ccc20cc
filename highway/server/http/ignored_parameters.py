"""Name the query parameters that a route ignores, in a response header and in the log.

Such parameters aren't refused, because existing programs send them. A route's `operation` decorator declares the
parameters that the route reads.
"""

import logging
from collections.abc import Iterator
from itertools import islice
from urllib.parse import quote

from aiohttp import web

from highway.foundations.log_lines import about
from highway.foundations.typos import nearest

from . import names_in_query
from .callers import CALLER
from .openapi import FLAG, Schema, query_parameters
from .problems import peer_of

logger = logging.getLogger("highway.server")

HEADER = "Highway-Ignored-Parameters"
# Bound the number and length of the names in the header, because proxies limit the size of headers.
_MAX_NAMED = 8
_MAX_NAME_CHARS = 40


async def name_ignored_parameters(request: web.Request, response: web.StreamResponse) -> None:
    """Report ignored parameters, on aiohttp's `on_response_prepare`. Values are omitted: they may be secrets."""
    if CALLER not in request or not request.query_string:
        return
    resource = request.match_info.route.resource  # None for an unknown path or method
    known = query_parameters(request)
    if resource is None or known is None:
        return
    found = islice(_ignored(request, known), _MAX_NAMED)
    ignored = {quote(name, safe="", errors="replace")[:_MAX_NAME_CHARS]: why for name, why in found}
    if not ignored:
        return
    response.headers[HEADER] = ", ".join(ignored)
    peer = about(peer=peer_of(request))
    reasons = ", ".join(f"{name} ({why})" for name, why in ignored.items())
    logger.warning("HTTP: %s %s: ignored parameters: %s", request.method, resource.canonical, reasons, extra=peer)


def _ignored(request: web.Request, known: dict[str, Schema]) -> Iterator[tuple[str, str]]:
    """Yield the name of each parameter that has no effect, and why."""
    for name in dict.fromkeys(request.query):
        if name not in known:
            meant = nearest(name, known)
            yield name, f"did you mean {meant}?" if meant else "unknown"
        elif len(set(request.query.getall(name))) > 1:
            yield name, "only one of its values counts"
        elif name == names_in_query.PARAMETER and names_in_query.is_name_ignored(request):
            yield name, f"write {names_in_query.PLACEHOLDER} for the name in the path"
        elif known[name] == FLAG and request.query[name] not in ("", *FLAG["enum"]):
            yield name, "write true or false"
