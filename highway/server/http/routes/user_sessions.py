"""The sessions of some users: preview them, or end them all, as when a customer leaves.

Each node answers for its own sessions, and `answer_for_all` adds up the answers of a cluster.
"""

import asyncio
import json
import time
from collections.abc import Iterable
from functools import partial
from http import HTTPStatus
from operator import itemgetter

from aiohttp import web

from highway.broker import Broker
from highway.broker.access.authorisation import UserPrefix, parse_user_pattern
from highway.broker.core import Core
from highway.broker.operations.administration import drop_session, user_of
from highway.errors import StorageError
from highway.foundations.turns import in_turns
from highway.server.http import models
from highway.server.http.api import Api
from highway.server.http.cluster.all_sessions import check_answered, with_all_sessions
from highway.server.http.cluster.nodes import ask_others
from highway.server.http.openapi import json_of, operation, query
from highway.server.http.problems import Problem
from highway.storage import Cluster, Durability
from highway.storage_access.callbacks import result_of

PATH = "/api/v1/user-sessions"
MAX_LISTED = 1000
_DROPPING_S = 5.0  # a request then leaves the rest to the next one, so that a slow or busy machine answers in time
_ANSWER_S = 20.0  # how long a request waits for the other nodes

_USER = query("user", "A user name, or a prefix followed by `*`, as in access rules", required=True)


@operation("get", PATH, json_of("UserSessions"), _USER)
async def user_sessions(api: Api, request: web.Request) -> web.Response:
    """Count and list the sessions of some users.

    In a cluster, the answer is 503 while sessions move between nodes, or a node doesn't answer.
    """
    return await _visit(api.broker, request, drops=False)


@operation("delete", PATH, json_of("UserSessions"), _USER)
async def drop_user_sessions(api: Api, request: web.Request) -> web.Response:
    """End the sessions of some users, and disconnect their clients.

    A request stops after about five seconds, so repeat it until `count` is 0. The users can still log in.
    In a cluster, the answer is 503 while sessions move between nodes, or a node doesn't answer.
    """
    answer = await _visit(api.broker, request, drops=True)
    try:
        await result_of(partial(api.broker.core.storage.after, Durability.SAFE))
    except StorageError as error:
        why = f"the sessions have ended, but a restart may bring them back: {error}"
        raise Problem(503, "storage error", why) from error
    return answer


async def _visit(broker: Broker, request: web.Request, *, drops: bool) -> web.Response:
    """Describe the sessions of the request's users, and with `drops` end them."""
    pattern = request.query.get("user", "")
    if not pattern or "*" in pattern[:-1]:
        why = f"the user {pattern!r} is neither a name nor a prefix followed by *, such as acme-*"
        raise Problem(400, "bad parameter", why)
    users = parse_user_pattern(pattern)
    listed: list[models.UserSession] = []
    count = online = 0
    deadline = time.monotonic() + _DROPPING_S
    async for client_id in in_turns(await _candidates(broker, users)):
        session = broker.sessions.get(client_id)  # it may have ended, or passed to another user
        if session is None or not _belongs_to(users, user := user_of(session) or ""):
            continue
        is_online = session.connection is not None
        count += 1
        online += is_online
        if len(listed) < MAX_LISTED:
            listed.append({"client": client_id, "user": user, "online": is_online})
        if drops:
            drop_session(broker, client_id)
            if time.monotonic() >= deadline:
                break
    return _answer(count, online, listed)


async def _candidates(broker: Broker, users: str | UserPrefix) -> list[str]:
    """Return the client ids of at least all sessions of `users`."""
    if isinstance(users, UserPrefix):
        return list(broker.sessions)
    index = broker.sessions.by_user()
    while index.build_step():  # noqa: ASYNC110  each step works
        await asyncio.sleep(0)
    return index.client_ids(users)


def _belongs_to(users: str | UserPrefix, user: str) -> bool:
    """Return whether a user is among `users`. An anonymous client, whose `user` is "", never is."""
    return bool(user) and (user.startswith(users.start) if isinstance(users, UserPrefix) else user == users)


def _answer(count: int, online: int, listed: Iterable[models.UserSession]) -> web.Response:
    first = sorted(listed, key=itemgetter("user", "client"))[:MAX_LISTED]
    return web.json_response({"count": count, "online": online, "sessions": first})


async def answer_for_all(core: Core, cluster: Cluster, request: web.Request) -> web.Response:
    """Run a request at every node, and add up the answers. Raises Problem unless all sessions are known."""

    def has_dropped(answer: web.Response) -> bool:
        """Return whether a repetition would lose the count. The caller repeats the request until that is 0."""
        return request.method == "DELETE" and json.loads(answer.text or "{}").get("count") != 0

    return await with_all_sessions(core, partial(_add_up, cluster, request), has_dropped)


async def _add_up(cluster: Cluster, request: web.Request) -> web.Response:
    forwarded = ["DELETE" if request.method == "DELETE" else "GET", f"{PATH}?{request.rel_url.raw_query_string}"]
    own, (others, silent) = await asyncio.gather(
        cluster.handlers["http"](forwarded), ask_others(cluster, "http", forwarded, _ANSWER_S)
    )
    answers = [own, *others.values()]
    for answer in answers:
        if answer["status"] != HTTPStatus.OK:
            return web.Response(**answer)
    check_answered(silent)
    parts: list[models.UserSessions] = [json.loads(answer["text"]) for answer in answers]
    listed = [session for part in parts for session in part["sessions"]]
    return _answer(sum(part["count"] for part in parts), sum(part["online"] for part in parts), listed)
