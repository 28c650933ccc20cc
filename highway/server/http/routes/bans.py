"""Bans: list them, add one, or lift one."""

import logging

from aiohttp import web

from highway.broker.access.bans import KINDS, checked_name
from highway.foundations.turns import in_turns
from highway.server.http.api import Api
from highway.server.http.openapi import FLAG, json_of, list_of, operation, query
from highway.server.http.problems import Problem

from .records import parse_flag

logger = logging.getLogger("highway.server")

_KIND = query("kind", "What is banned", {"enum": list(KINDS)}, required=True)
_NAME = query("name", "User name, client id, IP address or network", required=True)


@operation("get", "/api/v1/bans", list_of("Ban"))
async def bans(api: Api, _: web.Request) -> web.Response:
    """List the bans."""
    return web.json_response([ban async for ban in in_turns(api.broker.admission.bans)])


@operation(
    "post",
    "/api/v1/bans",
    json_of("Ban"),
    _KIND,
    _NAME,
    query("reason", "A note for other operators"),
    query("keep", "If the ban exists, keep its reason", FLAG),
)
async def add_ban(api: Api, request: web.Request) -> web.Response:
    """Refuse a user, client id or address, and close its connections; its sessions stay.

    An existing ban keeps its date, and its reason unless the request has a new one.
    """
    kind, name = _subject_of(request)
    admission = api.broker.admission
    ban = {"kind": kind, "name": name, "reason": request.query.get("reason", "")}
    since_ms = api.broker.core.clock.now_ms()
    if (former := admission.bans.get(kind, name)) is not None:
        since_ms = former["since_ms"]
        ban["former_reason"] = former["reason"]
        if parse_flag(request, "keep") or not ban["reason"]:
            ban["reason"] = former["reason"]
    admission.bans.add(kind, name, ban["reason"], since_ms)
    logger.info("banned: %s=%r reason=%r", kind, name, ban["reason"])
    count = admission.disconnect_banned()
    await api.synced()
    return web.json_response({**ban, "since_ms": since_ms, "disconnected": count})


@operation("delete", "/api/v1/bans", None, _KIND, _NAME)
async def lift_ban(api: Api, request: web.Request) -> web.Response:
    """Lift a ban."""
    kind, name = _subject_of(request)
    stored = api.broker.admission.bans
    if not stored.has(kind, name):
        raise Problem(404, "no such ban", f"there is no ban of {kind} {name!r}; `highway ban list` shows all")
    stored.remove(kind, name)
    logger.info("ban lifted: %s=%r", kind, name)
    await api.synced()
    return web.Response(status=204)


def _subject_of(request: web.Request) -> tuple[str, str]:
    kind = request.query.get("kind", "")
    try:
        return kind, checked_name(kind, request.query.get("name", ""))
    except ValueError as error:
        raise Problem(400, "bad ban", str(error)) from error
