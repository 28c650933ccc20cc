"""A broker whose entry `cmd/#` has a mailbox for each client id, and which stores receipts."""

import json
from dataclasses import replace

from highway.broker.settings import MailboxPattern
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.broker.steps import EXPIRY
from tests.harness import packets, packets5

LIFE_S = 3600


class Site(BrokerHarness):
    def __init__(self, directory, pattern="cmd/%c/#", durability=Durability.BALANCED, **settings):
        entries = (
            (b"cmd/#", "commands", durability),
            (b"$highway/receipts/#", "receipts", Durability.BALANCED),
            (b"#", "other", Durability.FAST),
        )
        super().__init__(directory, entries, **settings)
        self.use(pattern)

    @property
    def mailboxes(self):
        return self.broker.dispatcher.mailboxes

    def use(self, pattern="cmd/%c/#", **keys):
        mailbox = pattern and MailboxPattern.parse(pattern)
        self.change_entries("commands", expires_after_s=LIFE_S, mailbox=mailbox, **keys)
        self.settle()

    def reload(self, **settings):
        self.settings = replace(self.settings, **settings)
        self.broker.reconfigure(self.settings)
        self.settle()

    def send(self, topic, *texts, **options):
        """Publish with QoS 1, and return the reason codes."""
        sent = [packets5.publish(topic, text.encode(), qos=1, packet_id=1, **options) for text in texts]
        return [ack.reason_code for ack in self.connect5("sender").send(b"".join(sent)).acks()]

    def wake(self, name, topic_filter=None, qos=1, *, persistent=False, **options):
        options |= {"clean_start": False, **EXPIRY} if persistent else {}
        device = self.connect5(name, **options)
        assert device.subscribe((topic_filter or f"cmd/{name}/#", qos)) == [qos]
        return device

    def waiting(self):
        return [command.message.payload.decode() for command in self.mailboxes.table.commands.values()]

    def receipts(self):
        reader = self.connect("receipts").send(packets.subscribe(1, ("$replay/earliest/$highway/receipts/#", 0)))
        return [json.loads(payload) for payload in reader.payloads()]

    def outcomes(self):
        return [(receipt["payload"], receipt["status"]) for receipt in self.receipts()]


def got(device):
    return [message.payload.decode() for message in device.drain()]
