"""Logins with a token of `auth.jwt` as the password. The token decides, and gives the user name.

A login without a token goes to the method that takes it without `auth.jwt`. But on a listener that accepts tokens, a
client that sends a password is never anonymous. A damaged token would otherwise look like a successful login.

A hash replaces a token in the client id, because pages, logs and connection events show client ids.

Owner: the event loop.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from highway.broker.access.authentication import Answer, Identity, Login
from highway.config.access import AuthSettings
from highway.errors import ProtocolError
from highway.foundations.token_texts import hide_tokens, tokens_in

from .login_methods import Check, LoginMethod, PasswordUse, accept, delayed, refusal
from .tokens import TOKEN_START, Token, TokenChecker, read_token

if TYPE_CHECKING:
    from .plugins import PluginHost


@dataclass(frozen=True, eq=False)
class TokenLogins:
    """The token logins of one configuration."""

    settings: AuthSettings
    plugins: PluginHost | None
    tokens: TokenChecker

    def check(self, login: Login, otherwise: LoginMethod) -> Check:
        """Check a login's password as a token, or pass the login to the method that takes it `otherwise`."""
        if tokens_in(login.client_id):
            login.replace_id(hide_tokens(login.client_id))
        if otherwise.password_use is PasswordUse.DECIDES:
            return otherwise.check(login)
        try:
            token = read_token(login.password or b"", self.tokens.settings.issuer)
        except ProtocolError as error:
            if self._has_token(login.username):  # a plugin might accept the name, which pages would then show
                return delayed(refusal("the token is in the user name; send it as the password"))
            return otherwise.check(login) if self._may_lack_token(login, otherwise) else delayed(_copy(error))
        if not self.settings.accepts_tokens_at(login.listener):
            if otherwise.password_use is PasswordUse.MAY_ACCEPT and not self._has_token(login.username):
                return otherwise.check(login)
            return delayed(refusal("this listener accepts no tokens"))
        try:
            identity = self.tokens.check(token, login.listener)
        except ProtocolError as error:
            return delayed(_copy(error))
        return self._await_key(login, token) if identity is None else self._accept(login, identity)

    def still_accepts(self, identity: Identity) -> bool:
        """Return whether the claims of a client would give it the same identity again."""
        is_offered = self.settings.accepts_tokens_at(identity.listener)
        return is_offered and self.tokens.still_accepts(identity)

    @staticmethod
    def may_know(settings: AuthSettings, user: str, *, by_password: bool) -> bool:
        """Return whether a token may name `user`. This needs no keys, so it works before they are loaded."""
        return not by_password and settings.tokens is not None and user.startswith(settings.tokens.prefix)

    def _may_lack_token(self, login: Login, otherwise: LoginMethod) -> bool:
        """Return whether the other method decides about a login whose password is no token of the issuer."""
        if not login.password or self.settings.at(login.listener).declines_tokens:
            return True
        if otherwise.password_use is PasswordUse.REFUSES:
            # That refusal can't say what is wrong with a password that was meant as a token.
            return TOKEN_START.encode() not in login.password
        return otherwise.password_use is PasswordUse.MAY_ACCEPT

    def _has_token(self, user: str | None) -> bool:
        """Return whether a user name contains a token of the issuer, for example after `Bearer`."""
        for text in tokens_in(user or ""):
            with suppress(ProtocolError):
                read_token(text.encode(), self.tokens.settings.issuer)
                return True
        return False

    async def _await_key(self, login: Login, token: Token) -> Answer:
        login.begin_queueing()
        try:
            identity = await self.tokens.check_with_new_keys(token, login.listener)
        except ProtocolError as error:
            return _copy(error)
        finally:
            login.end_queueing()
        return self._accept(login, identity)

    def _accept(self, login: Login, identity: Identity) -> Identity:
        assert identity.user is not None
        if self.settings.at(login.listener).names_clients:
            login.reserve_id(identity.user)
        return accept(self.plugins, login, identity)


def _copy(error: ProtocolError) -> ProtocolError:
    """Return a raised refusal without its traceback, whose frames hold the token."""
    return ProtocolError(error.detail, error.reason_code)
