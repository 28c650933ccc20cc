"""Show what an `unpack` sink would store. The request contains the sink's settings, to test them before a reload."""

from typing import Annotated

from aiohttp import web
from pydantic import AfterValidator, BaseModel, Field, ValidationError

from highway.config.forwarders.sinks import SinkSection
from highway.config.forwarders.unpack import DescriptorsError, UnpackSection
from highway.config.sections import valid_filter
from highway.foundations.imports import load_module
from highway.server.http import models
from highway.server.http.api import Api
from highway.server.http.authorisation import require_unix_socket
from highway.server.http.openapi import json_of, operation
from highway.server.http.problems import Problem
from highway.sinks.sink import TargetError
lazy from highway.sinks.unpack.trial import try_unpacking

_BODY = {"application/json": {"schema": {"type": "object", "description": "`topics` and `unpack` of the sink"}}}


class _Asked(BaseModel):
    topics: list[Annotated[str, AfterValidator(valid_filter)]] = Field(min_length=1)
    unpack: UnpackSection


@operation("post", "/api/v1/sinks/{sink}/trial", json_of("UnpackTrial"), body=_BODY)
async def try_sink(api: Api, request: web.Request) -> web.Response:
    """Show what an `unpack` sink makes of the newest stored message on its topics, and store nothing."""
    require_unix_socket(request)
    section = _section_in(await request.read())
    await load_module("highway.sinks.unpack.trial")
    try:
        trial = await try_unpacking(api.broker, request.match_info["sink"], section)
    except TargetError as error:
        raise Problem(409, "extra missing", str(error)) from None
    except DescriptorsError as error:
        raise Problem(400, "bad request", str(error)) from None
    if trial is None:
        raise Problem(404, "no message", f"no message is stored on {', '.join(section.topics)}: publish one first")
    message, unpacked = trial
    found: models.UnpackTrial = {
        "log": message.log,
        "offset": message.offset,
        "topic": message.topic_name.decode(),
        "readings": [
            {"topic": topic_name.decode(), "payload": payload.decode(errors="replace")}
            for topic_name, payload, *_ in unpacked.readings
        ],
        "unconverted": unpacked.bad_items,
        "reason": unpacked.reason or None,
    }
    return web.json_response(found)


def _section_in(body: bytes) -> SinkSection:
    try:
        asked = _Asked.model_validate_json(body)
    except ValidationError:
        raise Problem(400, "bad request", "the body must be JSON with valid `topics` and `unpack` of a sink") from None
    return SinkSection(topics=asked.topics, unpack=asked.unpack)
