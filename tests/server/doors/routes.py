"""A row for each HTTP route: who may use it over TCP, and a request that changes nothing that later tests need."""

from typing import NamedTuple

from tests.harness.http import request

PUBLIC, READ, ACKNOWLEDGE, ADMIN, SOCKET_ONLY = range(5)  # each role includes the earlier ones

TOPIC = "written/http"


class Route(NamedTuple):
    role: int
    query: str = ""


_ABOUT_TOPIC = f"topic={TOPIC}"

ROUTES = {
    "GET /": Route(PUBLIC),
    "GET /dashboard/{file}": Route(PUBLIC),
    "GET /livez": Route(PUBLIC),
    "GET /readyz": Route(PUBLIC),
    "GET /metrics": Route(READ),
    "GET /api/v1/alarms": Route(READ),
    "GET /api/v1/alarms/mutes": Route(READ),
    "GET /api/v1/alarms/past": Route(READ),
    "GET /api/v1/bans": Route(READ),
    "GET /api/v1/bridges": Route(READ),
    "GET /api/v1/bridges/{bridge}": Route(READ),
    "GET /api/v1/clients": Route(READ),
    "GET /api/v1/config": Route(READ),
    "GET /api/v1/devices": Route(READ),
    "GET /api/v1/events": Route(READ, "log=none"),  # `streams.py` has the requests whose answers never end
    "GET /api/v1/gateways": Route(READ),
    "GET /api/v1/groups": Route(READ),
    "GET /api/v1/groups/{group}": Route(READ),
    "GET /api/v1/history": Route(READ, _ABOUT_TOPIC),
    "GET /api/v1/logs/{log}": Route(READ),
    "GET /api/v1/logs/{log}/records": Route(READ, "from=-1"),
    "GET /api/v1/logs/{log}/records/{offset}": Route(READ),
    "GET /api/v1/logs/{log}/tail": Route(READ),
    "GET /api/v1/mailbox": Route(READ),
    "GET /api/v1/openapi.json": Route(READ),
    "GET /api/v1/overview": Route(READ),
    "GET /api/v1/published": Route(READ, f"{_ABOUT_TOPIC}&field=."),
    "GET /api/v1/refusals": Route(READ),
    "GET /api/v1/retained": Route(READ),
    "GET /api/v1/retention": Route(READ),
    "GET /api/v1/rights": Route(READ),
    "GET /api/v1/sensors": Route(READ),
    "GET /api/v1/series": Route(READ, _ABOUT_TOPIC),
    "GET /api/v1/sessions": Route(READ),
    "GET /api/v1/sessions/{client}": Route(READ),
    "GET /api/v1/status": Route(READ),
    "GET /api/v1/steps": Route(READ, _ABOUT_TOPIC),
    "GET /api/v1/topics": Route(READ),
    "GET /api/v1/tree": Route(READ),
    "GET /api/v1/user-sessions": Route(READ, "user=none"),
    "GET /api/v1/users": Route(READ),
    "GET /api/v1/users/claims": Route(READ),
    "GET /api/v1/values": Route(READ),
    "POST /api/v1/alarms/ack": Route(ACKNOWLEDGE, _ABOUT_TOPIC),
    "POST /api/v1/alarms/mutes": Route(ADMIN, f"{_ABOUT_TOPIC}&for=1h"),
    "DELETE /api/v1/alarms/mutes": Route(ADMIN, _ABOUT_TOPIC),
    "POST /api/v1/bans": Route(ADMIN, "kind=user&name=none"),
    "DELETE /api/v1/bans": Route(ADMIN, "kind=user&name=none"),
    "POST /api/v1/bridges/{bridge}/pause": Route(ADMIN),
    "POST /api/v1/bridges/{bridge}/resume": Route(ADMIN),
    "POST /api/v1/bridges/{bridge}/retry": Route(ADMIN),
    "POST /api/v1/bridges/{bridge}/seek": Route(ADMIN, "to=latest"),
    "POST /api/v1/bridges/{bridge}/trial": Route(ADMIN),
    "DELETE /api/v1/devices": Route(ADMIN, _ABOUT_TOPIC),
    "POST /api/v1/disconnect": Route(ADMIN, "client=none"),
    "POST /api/v1/groups/{group}/seek": Route(ADMIN, "to=latest"),
    "POST /api/v1/groups/{group}/skip": Route(ADMIN),
    "DELETE /api/v1/mailbox": Route(ADMIN, "topic=commands/none"),
    "POST /api/v1/publish": Route(ADMIN, f"{_ABOUT_TOPIC}&retain=true"),
    "DELETE /api/v1/retained": Route(ADMIN, _ABOUT_TOPIC),
    "DELETE /api/v1/sessions/{client}": Route(ADMIN),
    "POST /api/v1/sessions/{client}/reset": Route(ADMIN, "to=0"),
    "POST /api/v1/sessions/{client}/skip": Route(ADMIN),
    "DELETE /api/v1/user-sessions": Route(ADMIN, "user=none"),
    "POST /api/v1/users": Route(ADMIN, "name=none"),
    "POST /api/v1/users/claims": Route(ADMIN),
    "POST /api/v1/users/rotate": Route(ADMIN, "name=none"),
    "DELETE /api/v1/users": Route(ADMIN, "name=none"),
    "POST /api/v1/config/plan": Route(SOCKET_ONLY),
    "POST /api/v1/imports": Route(SOCKET_ONLY),
    "POST /api/v1/imports/lock": Route(SOCKET_ONLY),
    "GET /api/v1/imports/target": Route(SOCKET_ONLY),
    "POST /api/v1/reload": Route(SOCKET_ONLY),
    "POST /api/v1/retention/trim": Route(SOCKET_ONLY),
    "POST /api/v1/sinks/{sink}/trial": Route(SOCKET_ONLY),
}

_NAMES = {
    "file": "app.js",
    "log": "all",
    "offset": 0,
    "bridge": "none",
    "group": "none",
    "client": "none",
    "sink": "none",
}


def routes_of(role):
    return {name for name, route in ROUTES.items() if route.role <= role}


def is_served(node, name, headers):
    """Return whether a request gets past the authorisation. The handler may then refuse it for another reason."""
    method, pattern = name.split()
    path = f"{pattern.format(**_NAMES)}?{ROUTES[name].query}"
    try:
        return request(node.http_port, path, method=method, headers=headers).status not in (401, 403)
    except ConnectionRefusedError:
        return False
