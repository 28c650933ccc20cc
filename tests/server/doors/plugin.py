"""An amqtt plugin whose option `users` has the passwords, as a JSON object."""

import json
from dataclasses import dataclass

from amqtt.plugins.base import BaseAuthPlugin


class ListedUsers(BaseAuthPlugin):
    async def authenticate(self, *, session):
        passwords = json.loads(self.config.users)
        return session.password == passwords[session.username] if session.username in passwords else None

    @dataclass
    class Config:
        users: str
