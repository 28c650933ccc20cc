"""Choose the ban that stops a device in the list of devices."""

from ipaddress import ip_address

from highway.broker.connections.connect import ASSIGNED_PREFIX

from . import models


def ban_for(user: str | None, client_id: str, peer: str | None) -> models.BanSubject | None:
    """Choose what to ban: the user, else the client id, else the address; None if none of them is usable.

    This order prefers what the device can change least easily. `user` is a name that a login has verified. `peer` is
    the device's last address and port, if known.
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
        return None  # no IP address is known, as with a Unix socket
