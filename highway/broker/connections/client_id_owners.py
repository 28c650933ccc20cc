"""Decide whether a client gets a client id that has a session already.

    the session is that of        the client is                                  then
    a user                        the same user                                  it continues the session
    anyone else                   a user whose listener makes its name its id    the session gives way
    a banned or removed user      any other client                               the session gives way
    an anonymous client           anonymous, with all rights that this one had   it continues the session
    an anonymous client           a user, and no listener accepts anonymous      it continues the session

A session that gives way ends before the client gets a new one. Every other client is refused, even though this tells it
that the id is in use.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from highway.broker.access.authentication import Authenticator, Identity
from highway.broker.access.bans import Bans
from highway.broker.access.rights_comparison import has_all_rights
from highway.broker.sessions.session import Session
from highway.errors import ProtocolError
from highway.mqtt import ReasonCode


class Claim(NamedTuple):
    """A client that asks for a client id. The nodes of a cluster send it to each other as JSON."""

    client_id: str
    user: str | None  # these three as in `Identity`
    owner: str | None
    listener: str
    is_id_reserved: bool  # as in `Login`


def refusal(why: str) -> ProtocolError:
    """Return the error for a client that doesn't get its client id."""
    return ProtocolError(why, ReasonCode.CLIENT_IDENTIFIER_NOT_VALID)


class Ownership:
    """The rules above, with the bans and the logins that are in force."""

    def __init__(self, bans: Bans, authenticator: Callable[[], Authenticator]) -> None:
        self._bans = bans
        self._authenticator = authenticator

    def why_it_gives_way(self, session: Session, claim: Claim) -> str:
        """Return why a session ends for a client, or "" if the client continues it. Raises ProtocolError to refuse it."""
        if session.owner is not None and session.owner == claim.owner:
            return ""
        if session.owner is None and claim.owner is None:
            if self._has_rights_of(session, claim):
                return ""
            raise refusal("the session of this client id was made with more rights than this anonymous client has")
        if session.owner is None and not self._authenticator().accepts_anonymous:
            return ""  # its client could not use it otherwise
        if claim.is_id_reserved and claim.owner is not None:
            return f"the client id is reserved for user {claim.owner!r} by use_username_as_clientid"
        if lapse := self._lapse_of(session):
            return f"{lapse}, and another client asked for the client id"
        raise refusal(f"user {claim.user!r}: the session of this client id belongs to another user")

    def may_displace(self, session: Session, claim: Claim) -> bool:
        """Return whether the session of another client id may end because `max_sessions` leaves no room for a client."""
        return claim.owner is not None or bool(self._lapse_of(session)) or self._has_rights_of(session, claim)

    def _lapse_of(self, session: Session) -> str:
        """Return why the user of a session can't come back, or ""."""
        user = session.owner
        if user is None:
            return ""
        if self._bans.has("user", user):
            return f"user {user!r} is banned"
        if not self._authenticator().may_know(user, by_password=session.by_password):
            return f"user {user!r} was removed"
        return ""

    @staticmethod
    def _has_rights_of(session: Session, claim: Claim) -> bool:
        """Return whether the access rules allow a client all that they allow the last client of a session."""
        settings = session.core.settings
        if settings.acl is None:
            return True
        if session.owner is not None:
            earlier = settings.possible_rights(session.owner, session.user, session.client_id)
        elif session.listener:
            earlier = [settings.rights_for(Identity(session.user, listener=session.listener), session.client_id)]
        else:
            return True  # an earlier release stored the session, and its own client must not be locked out
        own = settings.rights_for(Identity(claim.user, claim.owner, listener=claim.listener), claim.client_id)
        return all(has_all_rights(own, rights) for rights in earlier)
