"""The lists of the Clients page: sessions and refusals, of all nodes and a page at a time."""

from collections.abc import Callable
from operator import itemgetter
from typing import Any

from aiohttp import web

from highway.broker.operations.administration import user_of
from highway.broker.refusals import Refusal
from highway.foundations.turns import in_turns
from highway.server.http import models
from highway.server.http.api import Api
from highway.server.http.cluster import device_clients
from highway.server.http.lists import client_ranks
from highway.server.http.lists.device_bans import ban_for, bans_against, client_ban_for, with_bans
from highway.server.http.lists.listing import PAGING, Listing, parse_choice, searching, sorting
from highway.server.http.lists.name_order import name_key
from highway.server.http.openapi import json_of, operation, query
from highway.server.http.problems import Problem

from .devices import last_refusals, summaries_elsewhere, text_of

MAX_SKIP = 5000  # each node sends the sort keys of all rows up to the page, in one message
_REFUSAL_ORDERS: dict[str, Callable[[tuple[str, Refusal]], Any]] = {
    "when": lambda row: (-row[1].when_ms, row[0]),
    "client": lambda row: name_key(row[0]),
    "reason": lambda row: (row[1].reason, row[0]),
}


@operation(
    "get",
    "/api/v1/clients",
    json_of("Clients"),
    searching("client id, user name or address"),
    query("state", "Only sessions in this state; default `all`", {"enum": list(client_ranks.STATES)}),
    *sorting(client_ranks.ORDERS),
    *PAGING,
)
async def clients(api: Api, request: web.Request) -> web.Response:
    """List a page of the sessions, without waiting until all their messages are counted.

    A session is `behind` if it is stuck, or if messages wait for it while it is offline or catching up.
    In a cluster, the answer is 503 while sessions move between nodes, or a node doesn't answer.
    """
    listing, state = Listing.of(request, client_ranks.ORDERS), parse_choice(request, "state", client_ranks.STATES)
    if listing.start > MAX_SKIP:
        raise Problem(400, "no skip", f"the list ends after {MAX_SKIP:,} rows; search, or change the order")
    question = client_ranks.Question(
        state=state, search=listing.search, sort=listing.sort, is_reversed=listing.is_reversed, count=listing.stop
    )
    nodes = [await api.sampler.client_ranks.first(question)]
    nodes += [ranks for _, ranks in await api.sampler.ask_nodes("client_ranks", question, needs_all=True)]
    page = await listing.page([rank for node in nodes for rank in node["first"]], key=tuple)
    rows = await _summaries(api, [client_id for _, client_id in page])
    if listing.sort == "waiting":  # the rows have newer counts than the ranks
        rows.sort(key=itemgetter("waiting_messages"), reverse=not listing.is_reversed)
    total = sum(node["total"] for node in nodes)
    if state == "behind":
        rows = [row for row in rows if row["waiting_messages"] or row.get("is_stuck")]
        total -= len(page) - len(rows)
    return web.json_response({"total": total, "complete": all(node["complete"] for node in nodes), "clients": rows})


async def _summaries(api: Api, client_ids: list[str]) -> list[dict[str, Any]]:
    found = await device_clients.summaries(api.broker, client_ids)
    for client_id, summary in found.items():
        api.sampler.health.census.note_waiting(client_id, summary["waiting_messages"])
    found |= await summaries_elsewhere(api, [one for one in client_ids if one not in found], needs_all=True)
    return [with_bans(api.broker, found[client_id]) for client_id in dict.fromkeys(client_ids) if client_id in found]


@operation(
    "get",
    "/api/v1/refusals",
    json_of("Refusals"),
    searching("client id, reason or address"),
    query("client", "Only the row of this client id"),
    *sorting(_REFUSAL_ORDERS),
    *PAGING,
)
async def refusals(api: Api, request: web.Request) -> web.Response:
    """List the last refusal of each client: of a connection, a publish or a subscription."""
    listing, only = Listing.of(request, _REFUSAL_ORDERS), request.query.get("client")
    found = [
        (client_id, refusal)
        async for client_id, refusal in in_turns((await last_refusals(api)).items())
        if only in (None, client_id) and listing.search in text_of(client_id, refusal)
    ]
    page = await listing.page(found, _REFUSAL_ORDERS[listing.sort])
    answer: models.Refusals = {"total": len(found), "refusals": [_describe(api, *row) for row in page]}
    return web.json_response(answer)


def _describe(api: Api, client_id: str, refusal: Refusal) -> models.ClientRefusal:
    session = api.broker.sessions.get(client_id)
    user = user_of(session) if session is not None and api.broker.core.settings.checks_names else None
    row: models.ClientRefusal = {
        "client": client_id,
        "when_ms": refusal.when_ms,
        "reason": refusal.reason,
        "peer": refusal.peer,
        "ban": ban_for(user, client_id, refusal.peer),
        "client_ban": client_ban_for(user, client_id, refusal.peer),
    }
    if banned := bans_against(api.broker.admission.bans, user, client_id, refusal.peer, refusal):
        row["banned"] = banned
    return row
