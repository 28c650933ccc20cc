"""A real SMTP server on loopback that remembers its mails."""

from email import message_from_bytes, policy

import pytest
from aiosmtpd.controller import Controller

from tests.harness.broker_process import free_port

# If PGPy is installed, Apprise imports it, and it imports deprecated modules.
IGNORE_PGPY = pytest.mark.filterwarnings("ignore:'imghdr' is deprecated", "ignore:::pgpy.constants")


class MailServer:
    """An SMTP server that knows every address but gone@plant.example."""

    def __init__(self):
        self.mails = []
        self._controller = Controller(self, hostname="127.0.0.1", port=free_port(), server_hostname="localhost")
        self.url = f"mailto://127.0.0.1:{self._controller.port}?from=highway@plant.example&to=operator@plant.example"

    async def handle_RCPT(self, _server, _session, envelope, address, _options):  # noqa: N802  aiosmtpd's name
        if address.startswith("gone@"):
            return "550 no such user"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server, _session, envelope):  # noqa: N802  the same
        self.mails.append(message_from_bytes(envelope.content, policy=policy.default))
        return "250 OK"

    def texts(self):
        return [mail.get_content().replace("\r\n", "\n").strip() for mail in self.mails]

    def __enter__(self):
        self._controller.start()
        return self

    def __exit__(self, *_):
        self._controller.stop()
