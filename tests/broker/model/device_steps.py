"""The steps of a run that concern mailboxes. `Simulation` inherits them, and `commands` has their oracle."""

from dataclasses import replace

from highway.broker.settings import MAX_MAILBOX_BYTES
from highway.storage import Durability
from tests.broker.model import fleet
from tests.broker.model.device import Device
from tests.broker.model.stepped_broker import MAX_ROUNDS
from tests.harness import packets


class DeviceSteps:
    def command(self, topics, qos=1, expiry_s=0):
        if not (self.harness.has_mailboxes and self.ledger.commands.has_key):
            return
        if self.harness.mailbox_bytes:
            self._run_until(lambda: not self._sender.is_refused)
            self._sender.send(topics)
        else:
            self.publish(topics, qos, 1, False, expiry_s)

    def send_in_turn(self, topics, qos=1, pause_s=0.002):
        """Send commands and broadcasts, each after the acknowledgement of the one before."""
        for topic in topics:
            (self.publish if topic in fleet.BROADCASTS else self.command)([topic], qos)
            self.settle()
            self.wait(pause_s)

    def mailbox_key(self, step, has_key):
        """Remove the key `mailbox` or restore it, by the step `reload`, `restart` or `crash`."""
        self._observe()
        self.ledger.commands.set_key(has_key)
        self._change_entries(step)

    def withdraw(self, topic):
        """Withdraw the commands on a topic, and wait for the sync, as the route does."""
        self._observe()
        mailboxes, synced = self.harness.broker.dispatcher.mailboxes, []
        chosen = [one for one in self.harness.waiting_commands().values() if one.message.topic_name == topic.encode()]
        found = {int(one.message.payload): one.may_have_arrived for one in mailboxes.withdraw(chosen)}
        self.ledger.note("", f"withdrawn {list(found)}")
        self.ledger.commands.withdrawn(topic, found)
        self.harness.storage.after(Durability.SAFE, synced.append)
        self._run_until(lambda: synced)

    def wake(self, name, qos=1, version=5, window=100, which=0):
        """Connect a device, and wait for its SUBACK. Its older connection is taken over, unless that is dead."""
        if not self.harness.has_mailboxes:
            return
        self.harness.failing_reads = 0  # see `fail_reads`
        if self.harness.slow_logins:
            self.device_drops(name)  # the device has only one connection to observe
        self._observe()
        filters = fleet.DEVICE_FILTERS[name]
        for older in self._device(name):
            self.ledger.devices.remove(older)
        client_id = self.ledger.commands.client_ids.get(name, name)
        device = Device(self.ledger, name, version, window, filters[which % len(filters)], qos, client_id)
        self.ledger.devices.append(device)
        self.ledger.crashes.session_changed()
        self._run_until(lambda: device.is_answered)

    def _device(self, name):
        """Return the device in a list if it is online."""
        return [device for device in self.ledger.devices if device.name == name and not device.is_dead]

    def device_vanishes(self, name):
        """Let a device with random client ids forget its connection, which stays open."""
        if self.harness.mailbox_name == "%u" and name != fleet.PERSISTENT_DEVICE:
            for device in self._device(name):
                device.is_dead = True
                self.ledger.commands.client_ids[name] = f"{name}-{len(self.steps)}"

    def reset_dead_connection(self):
        """Do what a router does when it gets data for the newest connection that it has forgotten."""
        for device in [device for device in self.ledger.devices if device.is_dead][-1:]:
            self._disconnect(device)

    def device_reads(self, name, count):
        for device in self._device(name):
            device.read(count)
            device.peer.link.carry()

    def device_refuses(self, name):
        for device in self._device(name):
            device.read(1, refuses=True)

    def device_pings(self, name):
        for device in self._device(name):
            device.say(packets.PINGREQ)

    def device_drops(self, name):
        for device in self._device(name):
            self._disconnect(device)

    def _disconnect(self, device):
        self.ledger.judge()
        device.peer.client.connection_lost()
        self.ledger.devices.remove(device)

    def drain_device(self, name):
        """Let a device answer until nothing comes, and check that it has all commands that it may get."""
        self.heal_reads()
        for device in self._device(name):
            for _ in range(MAX_ROUNDS):
                self.settle()
                if not device.peer.link.carry() and not device.unread:
                    break
                device.read(len(device.unread))
            assert not device.unread, f"endless: {name} gets packets for ever"
            for letter in self.ledger.commands.owed_to(device):
                raise AssertionError(f"lost command: {name} did not get {letter}")

    def _restore_mailboxes(self):
        if self.harness.mailbox_bytes:
            self.harness.mailbox_bytes = None
            self.harness.settings = replace(self.harness.settings, max_mailbox_bytes=MAX_MAILBOX_BYTES)
            self.reload()
        if not self.ledger.commands.has_key:
            self.mailbox_key("reload", has_key=True)

    def _balance_commands(self):
        """Let all devices return, and check that each command has ended, with one true receipt."""
        if not self.ledger.commands.letters:
            return
        for name in fleet.DEVICE_FILTERS:
            self.wake(name)
            self.drain_device(name)
        self.ledger.commands.check_all_ended()
        self.pass_time(1.1, 1.1)  # a command that was about to expire has done so
        assert not self.harness.waiting_commands(), "still waiting: a command that has ended"
        if self.harness.has_receipts:
            request = packets.subscribe(1, ("$replay/earliest/$highway/receipts/#", 0))
            peer = self.harness.unsettled(packets.connect("visitor") + request)
            self.settle()
            self.ledger.commands.check_receipts(peer.payloads())
            peer.client.connection_lost()
