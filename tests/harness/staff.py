"""The HTTP tokens of a site whose staff have named tokens."""

from tests.harness.http import request

STAFF = {"wall": "read", "nina": "acknowledge", "omar": "admin"}
FREEZERS = [{"topic": "cold/+", "log": "cold", "fields": {"temp": {"alarm": {"above": -15}}}}]


def token_of(name):
    return f"secret-of-{name}-0123456789"


def http_with_staff(directory, port):
    """Write the token files, and return the `http` section that names them."""
    for name in ("token", "read_token", *STAFF):
        (directory / name).touch(0o600)
        (directory / name).write_text(token_of(name))
    named = {name: {"file": name, "role": role} for name, role in STAFF.items()}
    return {"port": port, "token": {"file": "token"}, "read_token": {"file": "read_token"}, "tokens": named}


def ask_as(name, port, line, body=None, headers=None):
    """Send a request such as `POST alarms/ack` with the token of `name`."""
    method, path = line.split()
    headers = {"Authorization": f"Bearer {token_of(name)}", **(headers or {})}
    return request(port, f"/api/v1/{path}", method=method, headers=headers, body=body)
