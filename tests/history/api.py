"""Query the history of a running broker."""

from urllib.parse import urlencode

from tests.harness.http import request

FIRST_S = 1_735_689_600  # 2025-01-01


def get(broker, path, **query):
    return request(broker.data / "admin.sock", f"/api/v1/{path}?{urlencode(query)}").json()
