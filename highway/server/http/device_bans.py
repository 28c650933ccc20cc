"""Choose the ban that stops a device in the list of devices."""

from ipaddress import ip_address

from highway.broker.connections.connect import ASSIGNED_PREFIX

from . import models


def ban_for(user: str | None, client_id: str, peer: str | None) -> models.BanSubject | None:
    """Return what a device can change least easily; None if nothing is known that it will have at its next connection.

    `user` is a name that a login has checked. `peer` is its last address with the port, if that is known.
    """
    if user:
        return {"kind": "user", "name": user}
    host = (peer or "").rpartition(":")[0]
    # A client that was refused before it had named its id is listed by its address.
    if client_id and client_id != host and not client_id.startswith(ASSIGNED_PREFIX):
        return {"kind": "client", "name": client_id}
    try:
        return {"kind": "address", "name": str(ip_address(host.strip("[]").partition("%")[0]))}
    except ValueError:
        return None  # also for a Unix socket
