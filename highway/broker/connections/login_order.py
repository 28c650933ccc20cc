"""Remember the logins that have overtaken older connections.

An older connection may be an attempt that the same device has given up. If that attempt logged in after the device's
visit, its Last Will would mark the device as offline. A visit with a clean session leaves no other trace.
"""

from collections import OrderedDict


class LoginOrder:
    """When each client id's accepted connection was opened, for as long as older connections haven't logged in.

    Times are from `Clock.monotonic`.
    """

    def __init__(self) -> None:
        self.opened_at: OrderedDict[str, float] = OrderedDict()  # by client id, in the order of the logins

    def note(self, client_id: str, opened_at: float, oldest_half_open_at: float) -> None:
        """Record a login. `oldest_half_open_at` is when the oldest connection without a login was opened."""
        known = self.opened_at
        while known and next(iter(known.values())) <= oldest_half_open_at:
            known.popitem(last=False)
        if opened_at > oldest_half_open_at:
            known[client_id] = opened_at
            known.move_to_end(client_id)
