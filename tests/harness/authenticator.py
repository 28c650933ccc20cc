"""An authenticator for brokers in the process of a test."""

from collections.abc import Callable

from highway.broker.access.authentication import Answer, Identity, Login
from highway.errors import ProtocolError
from highway.mqtt import ReasonCode


class EveryoneAuthenticator:
    """Accepts every client with the user name that it sends."""

    accepts_anonymous = True

    def authenticate(self, login: Login, done: Callable[[Answer], None]) -> None:
        done(Identity(login.username))

    def still_accepts(self, identity: Identity) -> bool:
        return True

    def may_know(self, user: str, *, by_password: bool) -> bool:
        return True


class NobodyAuthenticator(EveryoneAuthenticator):
    """Refuses every client."""

    accepts_anonymous = False

    def authenticate(self, login: Login, done: Callable[[Answer], None]) -> None:
        done(ProtocolError("the test refuses all clients", ReasonCode.NOT_AUTHORIZED))
