"""A running broker's stored users, which get their devices through claims."""

from tests.harness.access import add_users, ask_users

OWN_DEVICES = {"allow": "subscribe", "topic": "d/%{stored.devices}/#"}
PLANT = {"allow": "publish", "user": "plant", "topic": "d/#"}
ENTRY = {"topic": "d/#", "log": "d", "durability": "SAFE"}


def auth_in(folder, **keys):
    """Return the section `auth:`, and create its password file."""
    add_users(folder / "passwd")
    return {
        "password_file": str(folder / "passwd"),
        "stored_claims": ["devices", "role"],
        "acl": [OWN_DEVICES, PLANT],
        **keys,
    }


def create(broker, **devices):
    """Create users with their devices; return the arguments of each one's CONNECT."""
    answer = ask_users(
        broker, "POST users", [{"name": name, "claims": {"devices": own}} for name, own in devices.items()]
    )
    assert answer.status == 200, answer.body
    return {user["name"]: {"username": user["name"], "password": user["secret"].encode()} for user in answer.json()}


def change(broker, *entries, **query):
    answer = ask_users(broker, "POST users/claims", entries, **query)
    assert answer.status == 200, answer.body
    return answer.json()


def sell(broker, device, seller, buyer):
    change(broker, {"name": seller, "remove": {"devices": device}}, {"name": buyer, "add": {"devices": device}})


def claims_of(broker, name):
    return ask_users(broker, "GET users/claims", name=name).json()["claims"]
