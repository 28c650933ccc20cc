"""The stored users: list them, make them, give them new secrets, remove them.

A request names one user in `name`, or many as a JSON list in its body. All names are checked before anything changes.
"""

import json
import logging
from collections.abc import AsyncIterator, Callable
from functools import partial

from aiohttp import web

from highway.broker.access.stored_users import StoredUsers
from highway.broker.extensions.replay_requests import FromKind, parse_from
from highway.callbacks import result_of
from highway.config.passwords import MAX_STORED_NAMES, random_secret, stored_name_fault
from highway.config.units import parse_duration
from highway.coroutines import run
from highway.errors import ProtocolError

from .api import Api
from .openapi import TEXT, Schema, json_of, list_of, operation, query
from .problems import Problem
from .turns import in_turns
from .user_changes import changing_users

logger = logging.getLogger("highway.server")

_MAX_BODY_BYTES = 4 * 1024 * 1024
_MAX_TIME_MS = 2**48
_GROUP = 50  # users that are stored and logged together; NATS servers limit the size of one change

_NAME = query("name", "The user; leave it out if the body has a list")
_UNTIL = query(
    "old_until", "When the old secrets end at the latest: `now`, `30d`, `2027-03-01` or `2027-03-01T12:00:00Z`"
)
_NAMES: Schema = {"application/json": {"schema": {"type": "array", "items": TEXT, "maxItems": MAX_STORED_NAMES}}}
_SECRET_OR_LIST = [describe("UserSecret")["application/json"]["schema"] for describe in (json_of, list_of)]
_SECRETS: Schema = {"application/json": {"schema": {"oneOf": _SECRET_OR_LIST}}}


@operation("get", "/api/v1/users", list_of("User"))
async def users(api: Api, _: web.Request) -> web.Response:
    """List the stored users, and which of them haven't used their new secret yet."""
    auth = api.reloader.settings.auth
    rows = [
        json.dumps({**user._asdict(), "in_password_file": auth.has_in_files(user.name)})
        async for user in in_turns(_stored_users(api))
    ]
    return web.json_response(text=f"[{', '.join(rows)}]")


@operation("post", "/api/v1/users", _SECRETS, _NAME, body=_NAMES)
async def add_users(api: Api, request: web.Request) -> web.Response:
    """Make users, and answer with their secrets, which can't be read again."""
    stored, names = _stored_users(api), await _names_in(request)
    async with changing_users(api):
        await _refuse_names_of_files(api, names)
        if existing := await _those(names, stored.__contains__):
            remedy = "a rotation (POST /api/v1/users/rotate) gives a new secret"
            raise _refusal(409, "user exists", f"there is already a stored user {_some(existing)}; {remedy}", existing)
        secrets = await _give_secrets(api, names, stored.add, "users made")
    return await _answer(request, secrets)


@operation("post", "/api/v1/users/rotate", _SECRETS, _NAME, _UNTIL, body=_NAMES)
async def rotate_users(api: Api, request: web.Request) -> web.Response:
    """Give users new secrets; an old one works until the new one is used."""
    stored, names = _stored_users(api), await _names_in(request, "old_until")
    until_ms = _time_of(request.query.get("old_until"), api.broker.core.clock.now_ms())
    async with changing_users(api):
        await _refuse_names_of_files(api, names)
        if unknown := await _those(names, lambda name: name not in stored):
            raise _no_such_user(unknown)
        event = "secrets rotated" if until_ms is None else f"secrets rotated, the old ones end at @{until_ms}"
        secrets = await _give_secrets(api, names, partial(stored.rotate, until_ms=until_ms), event)
    return await _answer(request, secrets)


@operation("delete", "/api/v1/users", json_of("RemovedUsers"), _NAME, body=_NAMES)
async def remove_users(api: Api, request: web.Request) -> web.Response:
    """Remove users, and close their connections; their sessions stay."""
    stored, names = _stored_users(api), await _names_in(request)
    async with changing_users(api):
        unknown = await _those(names, lambda name: name not in stored)
        await _refuse_names_of_files(api, unknown)
        if unknown and "name" in request.query:  # a list may be the repetition of a request that was interrupted
            raise _no_such_user(unknown)
        removed = await _those(names, stored.__contains__)
        async for group in _groups(removed):
            stored.remove(group)
            _log("users removed", group)
        await result_of(partial(run, api.broker.admission.disconnect_removed(set(removed))))
    in_files = await _those(removed, api.reloader.settings.auth.has_in_files)
    return web.json_response({"removed": len(removed), "unknown": unknown, "in_password_file": in_files})


# Reading a request.


def _stored_users(api: Api) -> StoredUsers:
    """Return the stored users. Raises Problem if they couldn't log in."""
    if api.reloader.settings.auth.passwords is None:
        raise Problem(
            409,
            "no password file",
            "stored users log in at the listeners that use `auth: password_file:`, and the configuration has no such "
            "key; name a file there, which may be empty, and run `highway reload`",
        )
    stored = api.reloader.authenticator.stored_users
    assert stored is not None
    return stored


async def _names_in(request: web.Request, *parameters: str) -> list[str]:
    """Return the users that a request names; it may have further `parameters`. Raises Problem."""
    for key in request.query:
        if key not in ("name", *parameters) or len(request.query.getall(key)) > 1:
            raise Problem(400, "bad parameter", f"the parameter {key[:80]!r} is unknown here, or is given twice")
    try:
        body = await request.clone(client_max_size=_MAX_BODY_BYTES).read()
    except web.HTTPRequestEntityTooLarge:
        raise Problem(413, "too many names", "the body has more than 4 MiB; send several requests") from None
    if bool(body) == ("name" in request.query):
        raise Problem(400, "bad names", "give either the parameter `name`, or a JSON list of names as the body")
    names = _list_in(body) if body else [request.query["name"]]
    seen: set[str] = set()
    async for name in in_turns(names):
        if fault := "this name is given twice" if name in seen else stored_name_fault(name):
            raise Problem(400, "bad names", f"name {len(seen) + 1}, {name[:80]!r}: {fault}")
        seen.add(name)
    return names


def _list_in(body: bytes) -> list[str]:
    try:
        names = json.loads(body)
    except (ValueError, RecursionError):
        names = None
    if isinstance(names, list) and len(names) > MAX_STORED_NAMES:
        raise Problem(
            413, "too many names", f"the list has more than {MAX_STORED_NAMES:,} names; send several requests"
        )
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise Problem(400, "bad names", 'the body must be a JSON list of names, such as ["probe-7", "probe-8"]')
    return names


def _time_of(text: str | None, now_ms: int) -> int | None:
    """Return the Unix milliseconds that the parameter `old_until` means. Raises Problem."""
    if text is None:
        return None
    try:
        until_ms = now_ms + (0 if text == "now" else parse_duration(text))
    except ValueError:
        until_ms = _date_ms(text)
    # A time in the past is rather a mistake, such as seconds for milliseconds, and would lock the devices out.
    if not now_ms <= until_ms < _MAX_TIME_MS:
        forms = "`now`, a duration such as 30d, or a time in the future such as 2027-03-01 or 2027-03-01T12:00:00Z"
        raise Problem(400, "bad time", f"old_until: {text[:80]!r} is not {forms}")
    return until_ms


def _date_ms(text: str) -> int:
    """Return the Unix milliseconds of a day or a time, and 0 for any other text."""
    try:
        found = parse_from(text.replace(" ", "+").encode(errors="replace"), 0)  # a URL makes a space of the + of a zone
    except ProtocolError:
        return 0
    return found.value if found.kind is FromKind.TIME else 0


# Checking the names.


async def _those(names: list[str], condition: Callable[[str], bool]) -> list[str]:
    return [name async for name in in_turns(names) if condition(name)]


async def _refuse_names_of_files(api: Api, names: list[str]) -> None:
    if found := await _those(names, api.reloader.settings.auth.has_in_files):
        why = f"a password file has the user {_some(found)}; `highway users` without --stored changes that file"
        raise _refusal(409, "user of a password file", why, found)


def _no_such_user(names: list[str]) -> Problem:
    why = f"there is no stored user {_some(names)}; `highway users --stored` shows all"
    return _refusal(404, "no such user", why, names)


def _refusal(status: int, title: str, why: str, names: list[str]) -> Problem:
    return Problem(status, title, f"nothing was changed: {why}", users=names)


def _some(names: list[str]) -> str:
    return f"{names[0]!r} (and {len(names) - 1:,} more of these names)" if len(names) > 1 else repr(names[0])


# Changing.


def _groups(names: list[str]) -> AsyncIterator[list[str]]:
    return in_turns(names[start : start + _GROUP] for start in range(0, len(names), _GROUP))


async def _give_secrets(
    api: Api, names: list[str], store: Callable[[dict[str, str]], None], event: str
) -> dict[str, str]:
    """Store a new secret for each name, and return them."""
    if (fault := api.broker.core.storage.fault) is not None:  # the secrets couldn't be answered
        raise Problem(503, "storage error", f"nothing was changed: {fault}")
    secrets: dict[str, str] = {}
    async for group in _groups(names):
        new = {name: random_secret() for name in group}
        store(new)
        _log(event, group)
        secrets |= new
    return secrets


def _log(event: str, names: list[str]) -> None:
    logger.info("%s:" + " %r" * len(names), event, *names)  # noqa: G003  the log shortens a long argument


async def _answer(request: web.Request, secrets: dict[str, str]) -> web.Response:
    rows = [json.dumps({"name": name, "secret": secret}) async for name, secret in in_turns(secrets.items())]
    return web.json_response(text=rows[0] if "name" in request.query else f"[{', '.join(rows)}]")
