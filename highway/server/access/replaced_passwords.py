"""After a reload, disconnect the clients whose password the file no longer has.

A new hash may be that of the same password with another salt, so only hashing the connection's password can tell. The
clients are checked one at a time, which leaves the threads to logins, and the event loop to messages.

Owner: the event loop.
"""

from collections.abc import Iterable

from highway.broker.access.authentication import Login
from highway.broker.connections.admission import Admission
from highway.broker.connections.client import Client
from highway.foundations.turns import in_turns

from .password_checks import PasswordChecker


async def disconnect_replaced(passwords: PasswordChecker, admission: Admission, clients: Iterable[Client]) -> None:
    """Check the clients whose user has a new hash. This ends early if another reload replaces `passwords`."""
    verdicts: dict[tuple[str, bytes], bool] = {}  # by (hash, password), because a fleet may share one user
    async for client in in_turns(clients):
        user, listener, kept = client.identity.owner, client.identity.listener, client.identity.kept_password
        if user is None or kept is None or kept.is_replaced or client.identity.is_stored:
            continue
        stored = passwords.hash_of(user, listener)
        if stored is None or stored == kept.fits:
            continue
        if (stored, kept.password) not in verdicts:
            login = Login("", user, kept.password, listener=listener)
            known = passwords.is_correct(login, user)
            verdicts[stored, kept.password] = await passwords.check(login, user) if known is None else known
        if passwords.is_closed:
            return  # its verdicts no longer count, and the next reload checks all clients again
        kept.note_check(stored, is_correct=verdicts[stored, kept.password])
        admission.check_login(client)
