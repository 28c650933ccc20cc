"""Find the paged routes in the API's description, and read them page by page."""

from itertools import product
from urllib.parse import urlencode

from highway.server.http import application  # noqa: F401  importing it describes all routes
from highway.server.http.openapi import document
from tests.harness.http import request

CONTINUATIONS = ("skip", "after", "page", "from")
ALL_ROWS = 10**6


class PagedRoute:
    """A route with `limit`, and with a parameter that says where a page begins."""

    def __init__(self, path, parameters):
        self.path = path
        self.parameters = parameters
        self.continuation = next(name for name in CONTINUATIONS if name in parameters)

    def orders(self):
        """Return the parameters of each order."""
        names = [name for name in ("sort", "reverse") if name in self.parameters]
        choices = product(*(self.parameters[name]["enum"] for name in names))
        return [dict(zip(names, values, strict=True)) for values in choices]

    def rows(self, data, limit, *, log="", between=lambda: None, **query):
        """Return the names of the rows of all pages. `between` is called after each page."""
        names, start = [], {}
        while True:
            path = f"{self.path.format(log=log)}?{urlencode(query | start | {'limit': limit})}"
            response = request(data / "admin.sock", path)
            assert response.status == 200, response.body
            answer = response.lines() if response.content_type == "application/jsonl" else response.json()
            (page,) = [answer] if isinstance(answer, list) else [one for one in answer.values() if type(one) is list]
            names += map(_name_of, page)
            if not page or (self.continuation == "page" and answer["next"] is None):
                return names
            start = {self.continuation: self._next(answer, page[-1], len(names))}
            between()

    def _next(self, answer, last, count):
        match self.continuation:
            case "skip":
                return count
            case "after":
                return last["topic"]
            case "page":
                return answer["next"]
            case _:
                return last["offset"] + 1


def _name_of(row):
    """Return what identifies a row: its name, with the field and the start of an alarm, or the offset of a message."""
    name = next(filter(None, map(row.get, ("topic", "path", "gateway", "client", "name"))))
    return name, row.get("field"), row.get("since_ms") if "field" in row else row.get("offset")


def paged_routes():
    operations = {path: methods["get"] for path, methods in document()["paths"].items() if "get" in methods}
    parameters = {path: {one["name"]: one["schema"] for one in get["parameters"]} for path, get in operations.items()}
    return [
        PagedRoute(path, names)
        for path, names in parameters.items()
        if "limit" in names and not names.keys().isdisjoint(CONTINUATIONS)
    ]
