"""An amqtt plugin with a secret, which `last-good.yaml` hides."""

from dataclasses import dataclass

from amqtt.plugins.base import BaseAuthPlugin


class SharedSecret(BaseAuthPlugin):
    """Admits a user whose password is the secret, and has no opinion on other users."""

    async def authenticate(self, *, session):
        return session.password == self.config.secret_key if session.username == self.config.user else None

    @dataclass
    class Config:
        user: str
        secret_key: str
