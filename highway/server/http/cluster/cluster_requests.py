"""Answer requests about sessions, groups, devices, bridges and sinks for all nodes of a cluster.

The receiving node authorises a request, and forwards it. Each other node passes the request to its own unix socket.
"""

import asyncio
import heapq
import json
import re
from functools import partial
from http import HTTPStatus
from operator import itemgetter
from pathlib import Path
from typing import Any

from aiohttp import ClientError, ClientSession, UnixConnector, web
from aiohttp.typedefs import Middleware
from yarl import URL

from highway.broker.core import Core
from highway.errors import HighwayError, NoSessionError
from highway.foundations.process import socket_address
from highway.server.http.callers import FORWARDED_HEADER
from highway.server.http.names_in_query import with_name_in_path
from highway.server.http.problems import Handler, Problem, answer_problems
from highway.server.http.routes import user_sessions
from highway.server.http.routes.records import parse_number
from highway.storage import Cluster

from . import cluster_groups
from .all_sessions import IncompleteError, check_answered, check_nodes, warning_of, with_all_sessions
from .nodes import ask_others

_SESSIONS, _CLIENTS, _DEVICES, _BRIDGES = (f"/api/v1/{name}" for name in ("sessions", "clients", "devices", "bridges"))
_OF_ONE_NODE = re.compile(r"/api/v1/(?:sessions|bridges|disconnect)(?:[/?]|$)")
_FORGET = ("DELETE", _DEVICES)
_ANSWER_S = 10.0


def forward(core: Core, cluster: Cluster) -> Middleware:
    """Return the middleware that merges the lists of all nodes, and forwards a request that gets a 404 on this node."""

    @web.middleware
    async def forwarded(request: web.Request, handler: Handler) -> web.StreamResponse:
        if FORWARDED_HEADER in request.headers or request.match_info.http_exception is not None:
            return await handler(request)
        if (request.method, request.path) == _FORGET:
            return await _forget_everywhere(cluster, request, handler)
        if request.path == _DEVICES:
            return await _list_devices(core, request, handler)
        if request.path.startswith(_BRIDGES):
            return await _answer_for_bridges(cluster, request, handler)
        return await _answer_for_sessions(core, cluster, request, handler)

    return forwarded


async def _answer_for_sessions(
    core: Core, cluster: Cluster, request: web.Request, handler: Handler
) -> web.StreamResponse:
    """Answer a request that may need all sessions. Any other request goes to `handler`."""
    if request.path.startswith(cluster_groups.PATH):
        return await cluster_groups.answer_for_all(core, cluster, request)
    if request.path == user_sessions.PATH:
        return await user_sessions.answer_for_all(core, cluster, request)
    if request.path == _CLIENTS:
        return await with_all_sessions(core, partial(handler, request))
    if request.path == _SESSIONS:
        return await with_all_sessions(core, partial(_list_sessions, cluster, request, handler))
    if not _OF_ONE_NODE.match(request.raw_path):
        return await handler(request)
    ask = partial(_ask_for_session, cluster, request, handler)
    answer = await ask()
    # Only the absence of a session needs all sessions.
    return answer if _has_session(answer) else await with_all_sessions(core, ask, _has_session)


async def _list_sessions(cluster: Cluster, request: web.Request, handler: Handler) -> web.StreamResponse:
    own = await handler(request)
    assert isinstance(own, web.Response)
    answers, silent = await ask_others(cluster, "http", ["GET", request.raw_path], _ANSWER_S)
    check_answered(silent)
    for answer in answers.values():
        if answer["status"] != HTTPStatus.OK:
            return web.Response(**answer)
    rows = _rows_of([own.text, *(answer["text"] for answer in answers.values())])
    limit = parse_number(request.query.get("limit", str(len(rows))), "limit")
    return web.json_response(heapq.nlargest(limit, rows, key=itemgetter("lag")))


def _has_session(answer: web.StreamResponse) -> bool:
    """Return whether an answer is from the node that has the session. Such a node may answer 404 too."""
    if answer.status != HTTPStatus.NOT_FOUND:
        return True
    assert isinstance(answer, web.Response)
    return not json.loads(answer.text or "{}").get("detail", "").startswith(NoSessionError.START)


async def _ask_for_session(cluster: Cluster, request: web.Request, handler: Handler) -> web.StreamResponse:
    """Run a request at the node that has its session. If no node seems to have it, return this node's 404."""
    own = await answer_problems(request, handler)
    if _has_session(own):
        return own
    answers, silent = await ask_others(cluster, "http", [request.method, with_name_in_path(request)], _ANSWER_S)
    for answer in answers.values():
        if _has_session(other := web.Response(**answer)):
            return other
    try:
        check_answered(silent)
    except IncompleteError as error:
        return error.answer({})  # don't repeat the request, because the silent node may have made the change
    return own


async def _list_devices(core: Core, request: web.Request, handler: Handler) -> web.StreamResponse:
    """List the devices even if some sessions are unknown, but with a warning."""

    async def warning() -> dict[str, str]:
        try:
            await check_nodes(core)
        except IncompleteError as error:
            return warning_of(error, "clients and their waiting messages")
        return {}

    answer, headers = await asyncio.gather(handler(request), warning())
    answer.headers.update(headers)
    return answer


async def _answer_for_bridges(cluster: Cluster, request: web.Request, handler: Handler) -> web.StreamResponse:
    own = await answer_problems(request, handler)
    is_list = request.path == _BRIDGES and request.method == "GET"
    if own.status != (HTTPStatus.OK if is_list else HTTPStatus.NOT_FOUND):
        return own
    answers, silent = await ask_others(cluster, "http", [request.method, with_name_in_path(request)], _ANSWER_S)
    found = [answer for answer in answers.values() if answer["status"] != HTTPStatus.NOT_FOUND]
    if is_list:  # omit nodes that don't answer; the status reports them
        assert isinstance(own, web.Response)
        rows = _rows_of([own.text, *(one["text"] for one in found if one["status"] == HTTPStatus.OK)])
        return web.json_response(sorted(rows, key=itemgetter("bridge")))
    if found:
        return web.Response(**found[0])
    if silent:
        raise Problem(503, "a node doesn't answer", f"{silent[0]}; try again when another one has taken over")
    return own


async def _forget_everywhere(cluster: Cluster, request: web.Request, handler: Handler) -> web.StreamResponse:
    """Run `DELETE /api/v1/devices` on every node.

    Every node is needed: a refusal is known only to the node that refused the client, and only the node in charge of
    alarms can clear a device's alarms.
    """
    # Send the `topic` and `client` parameters as separate requests. Each count is the maximum over all nodes, and the
    # topics and the refusal may be on different nodes.
    queries = [{key: request.query[key]} for key in ("topic", "client") if key in request.query]
    deleted = 0
    headers: dict[str, str] = {}
    for part in [request.clone(rel_url=request.rel_url.with_query(query)) for query in queries] or [request]:
        own = await answer_problems(part, handler)
        if own.status != HTTPStatus.OK:
            return own
        assert isinstance(own, web.Response)
        answers, silent = await ask_others(cluster, "http", [part.method, part.raw_path], _ANSWER_S)
        if silent:
            raise Problem(503, "a node doesn't answer", f"{silent[0]}; the others have done it, so repeat it later")
        texts: list[Any] = [own.text, *(one["text"] for one in answers.values() if one["status"] == HTTPStatus.OK)]
        deleted += max(json.loads(text)["deleted"] for text in texts)
        if "Warning" in own.headers:  # this node was the first, so the alarms were still open when it counted them
            headers["Warning"] = own.headers["Warning"]
    return web.json_response({"deleted": deleted}, headers=headers)


def _rows_of(lists: list[Any]) -> list[dict[str, Any]]:
    return [row for text in lists for row in json.loads(text)]


async def answer_node(socket_path: Path, method: str, path: str) -> dict[str, Any]:
    """Run another node's request against this node's unix socket, and return the response. Raises HighwayError."""
    is_served = _OF_ONE_NODE.match(path) or path.startswith((cluster_groups.PATH, user_sessions.PATH))
    if not is_served and (method, path.partition("?")[0]) != _FORGET:
        raise HighwayError(f"{path} is not served to other nodes")
    url = URL(f"http://localhost{path}", encoded=True)
    try:
        with socket_address(socket_path) as address:
            async with (
                ClientSession(connector=UnixConnector(address)) as session,
                session.request(method, url, headers={FORWARDED_HEADER: "1"}) as answer,
            ):
                headers = {"Warning": answer.headers["Warning"]} if "Warning" in answer.headers else {}
                text = await answer.text()
                return {"status": answer.status, "text": text, "content_type": answer.content_type, "headers": headers}
    except (ClientError, OSError) as error:
        raise HighwayError(f"its socket doesn't answer ({error})") from error
