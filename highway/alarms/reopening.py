"""Reopen a gateway's alarm that an operator has forgotten at the centre, as soon as its sensor publishes again.

Forget lasts until a topic's next message. The centre's own rules then fire again. A gateway knows nothing of the Forget,
so it doesn't repeat an alarm that it still has open.

An alarm is reopened only if it was forgotten during a connection on which its gateway got the list of open alarms
(`open_lists`). That gateway clears the alarm when it is over. For other gateways, Forget is the only way to clear a stale
alarm. Nothing has to outlast the connection, because the gateway sends the alarms that are missing from the next list.

In a cluster, this runs at the node that has the gateway's connection.

Owner: the event loop.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from highway.broker.core import Core
from highway.broker.sessions.recipient import ENDED, Recipient
from highway.broker.special_topics import ALARMS
from highway.errors import StorageError
from highway.foundations.turns import in_steps, in_turns

from .alarm import Subject, sensor_of
from .gateways import FOLLOW_S, GatewayAlarms
from .open_lists import may_publish
from .silence.watch import DeviceWatch


class Reopening:
    """Waits for the sensors of forgotten alarms."""

    def __init__(self, core: Core, gateways: GatewayAlarms, watch: DeviceWatch) -> None:
        self._devices = core.devices
        self._gateways = gateways
        self._watch = watch
        # The connections that got a list, by its topic prefix, such as `site7/$highway/alarms/`. Some may have ended.
        self._connections: dict[bytes, list[Recipient]] = {}
        self._connects_until_pruning = 0
        self._waiting: dict[Subject, list[Recipient]] = {}  # each forgotten alarm, with the connections at that time
        self._has_waiting = asyncio.Event()
        gateways.on_forgotten = self._note_forgotten

    def add_gateway(self, recipient: Recipient, roots: Iterable[bytes]) -> None:
        """Note that a gateway is about to get the list of the open alarms below `roots`."""
        self._prune()
        for root in roots:
            self._connections.setdefault(root, []).append(recipient)

    def _prune(self) -> None:
        """Drop the connections that have ended, but so rarely that a connect costs constant time on average."""
        self._connects_until_pruning -= 1
        if self._connects_until_pruning < 0:
            still_open = ((root, _connected(recipients)) for root, recipients in self._connections.items())
            self._connections = {root: recipients for root, recipients in still_open if recipients}
            self._connects_until_pruning = len(self._connections)

    def _note_forgotten(self, subject: Subject) -> None:
        topic_name, _ = subject
        root = topic_name.partition(ALARMS)[0] + ALARMS
        if recipients := _connected(self._connections.get(root, ())):
            self._waiting[subject] = recipients
            self._has_waiting.set()

    async def run(self) -> None:
        """Check the sensors of the forgotten alarms, while there are any, until the task is cancelled."""
        while True:
            if not self._waiting:
                self._has_waiting.clear()
                await self._has_waiting.wait()
            await asyncio.sleep(FOLLOW_S)
            with suppress(StorageError):  # the storage reports it, and the alarms keep waiting
                await self._check()

    async def _check(self) -> None:
        """Reopen the alarms whose sensors are in the device list again. Raises StorageError."""
        waiting = list(self._waiting.items())
        # After a Forget at another node, this removes the sensors from this node's device list too.
        await self._watch.complete()
        due = [
            (subject, recipients)
            async for subject, recipients in in_turns(waiting)
            if sensor_of(subject[0]) in self._devices.topics or not _connected(recipients)
        ]
        async for subject, recipients in in_steps(due):
            is_corrected = await _may_any_publish(recipients, subject[0])
            if self._waiting[subject] is recipients:  # otherwise the alarm was forgotten again meanwhile
                if is_corrected:
                    self._gateways.reopen(subject)
                del self._waiting[subject]


def _connected(recipients: Iterable[Recipient]) -> list[Recipient]:
    return [recipient for recipient in recipients if ENDED not in recipient.paused]


async def _may_any_publish(recipients: Iterable[Recipient], topic_name: bytes) -> bool:
    """Return whether one of the gateways is still connected, and may send the all-clear on an alarm topic."""
    for recipient in recipients:
        if await may_publish(recipient, topic_name):
            return True
    return False
