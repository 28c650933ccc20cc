"""The doors that stay open after a revocation. Each needs a sentence of the manual, and must really be open."""

from typing import NamedTuple

from tests.server.doors import entrances, logins
from tests.server.doors.revocations import REVOCATIONS


class Limit(NamedTuple):
    page: str
    sentence: str
    logins: tuple
    revocations: tuple
    entrance: type


LIMITS = {
    "the will of a client that is locked out": Limit(
        "access.md",
        "When the broker disconnects a client, it publishes the client's Last Will (LWT).",
        logins.LOGINS,
        tuple(one.name for one in REVOCATIONS if one.locks_out),
        entrances.EarlierWill,
    ),
    "the connection of a user that a web service has removed": Limit(
        "login-backend.md",
        "A connected client isn't asked for its login again; [ban](access.md#revoking) it to end its connection.",
        (logins.Backend,),
        ("remove_user", "replace_secret"),
        entrances.OpenConnection,
    ),
    "the connection of a user that a plugin has removed": Limit(
        "access.md",
        "Plugins aren't asked again about a connected client's login.",
        (logins.Plugin,),
        ("remove_user", "replace_secret"),
        entrances.OpenConnection,
    ),
}


def stays_open(revocation, entrance):
    return any(
        type(entrance.visitor) in limit.logins
        and revocation.name in limit.revocations
        and type(entrance) is limit.entrance
        for limit in LIMITS.values()
    )
