"""`/api/v1/rights`: which changes a caller may make, so that the dashboard can say what a button needs."""

from aiohttp import web

from highway.server.http import models
from highway.server.http.api import Api
from highway.server.http.callers import CALLER
from highway.server.http.openapi import json_of, operation


@operation("get", "/api/v1/rights", json_of("Rights"))
async def rights(_api: Api, request: web.Request) -> web.Response:
    """Return what the caller lacks to make changes, and a named token's name and role."""
    caller = request[CALLER]
    answer: models.Rights = {"lacks": None if caller.role == "admin" else "full token"}
    if caller.is_named:
        answer["name"] = caller.name
        answer["role"] = caller.role
    return web.json_response(answer)
