"""Random changes of claims, readings, offline sessions, reloads and kills, checked against a ledger.

    leak   an app got a reading, although it was never connected while a value of its user covered that reading
    loss   an app lacks a reading, although it was subscribed, and its user has had the device ever since

The ledger numbers the readings, and knows nothing of commit times. A value covers the readings from some number on.
"""

import random
from dataclasses import dataclass, field

from tests.harness.access import ask_users
from tests.harness.customers import change, create, sell
from tests.harness.raw_client import RawClient

USERS = ("anna", "ben", "carl")
DEVICES = ("p1", "p2", "p3", "p4")
REFUSED = 0x80


@dataclass
class App:
    """A persistent session. A wide one subscribes to all devices at once."""

    user: str
    client_id: str
    is_wide: bool
    client: RawClient | None = None
    node: object = None
    subscribed: set[str] = field(default_factory=set)
    allowed: set[int] = field(default_factory=set)
    owed: set[int] = field(default_factory=set)


class ClaimLedger:
    """Drives one broker, or the nodes of a cluster, which were started with the section `auth`."""

    def __init__(self, nodes, auth, seed, crowd=0):
        """Each user has `crowd` further wide apps, which subscribe at once."""
        self.nodes = nodes
        self.auth = auth
        self.random = random.Random(seed)
        self.grants_wide = auth.get("acl_wide_subscriptions") == "filter"
        self.readings = []  # the device of each reading
        self.delivered = 0
        # By user and device, the first covered reading. Each user keeps a device with its own name.
        self.first = {user: {user: 0} for user in USERS}
        self.logins = create(nodes[0], plant=[], **{user: user for user in USERS})
        self.plants = {}
        self.apps = [App(user, f"{user}-{n}", self.grants_wide and n == 1) for user in USERS for n in range(2)]
        for app in [App(user, f"{user}-crowd-{n}", is_wide=True) for user in USERS for n in range(crowd)]:
            self.apps.append(app)
            self.connect(app)

    def run(self, steps, kills):
        weights = {
            self.publish: 8,
            self.sell: 4,
            self.give_with_backlog: 1,
            self.replace: 2,
            self.come_or_go: 6,
            self.subscribe: 3,
            self.check_one: 2,
            self.rotate: 1,
            self.reload: 1,
        }
        actions = self.random.choices(list(weights), list(weights.values()), k=steps) + [self.kill] * kills
        self.random.shuffle(actions)
        for action in actions:
            action()
            self.note_permissions()
        for app in self.apps:
            if app.client is None:
                self.connect(app)
            self.check(app)
        assert self.delivered > steps / 4, "the run has tested too little"
        for node in self.nodes:
            assert not node.lines("Traceback")

    def any_node(self):
        return self.random.choice(self.nodes)

    def some_online_app(self):
        online = [app for app in self.apps if app.client is not None]
        return self.random.sample(online, min(1, len(online)))

    # The ledger.

    def note_permissions(self):
        for app in self.apps:
            first = self.first[app.user]
            app.owed = {number for number in app.owed if self.readings[number] in first}
            if app.client is not None:
                app.allowed.update(
                    n for n, device in enumerate(self.readings) if device in first and first[device] <= n
                )

    def note_received(self, app, number):
        assert number in app.allowed, f"leak: {app.client_id} got reading {number} of {self.readings[number]}"
        app.owed.discard(number)
        self.delivered += self.readings[number] in DEVICES

    def check(self, app):
        last = self.send(app.user)  # all readings are in one log, so this one arrives last
        self.note_permissions()
        while (number := int(app.client.message().payload)) != last:
            self.note_received(app, number)
        app.owed.discard(last)
        assert not app.owed, f"loss: {app.client_id} lacks the readings {sorted(app.owed)}"

    def check_one(self):
        for app in self.some_online_app():
            self.check(app)

    # Devices.

    def send(self, device):
        node = self.any_node()
        if node not in self.plants:
            self.plants[node] = node.client(f"plant-{node.port}", **self.logins["plant"])
        number = len(self.readings)
        self.plants[node].publish(f"d/{device}/flow", b"%d" % number)
        self.readings.append(device)
        for app in self.apps:
            if device in app.subscribed and device in self.first[app.user]:
                app.owed.add(number)
        return number

    def publish(self):
        for device in self.random.choices(DEVICES, k=3):
            self.send(device)

    # The backend.

    def sell(self):
        device = self.random.choice(DEVICES)
        seller, buyer = self.random.sample(USERS, 2)
        sell(self.any_node(), device, seller, buyer)
        self.first[seller].pop(device, None)
        self.first[buyer].setdefault(device, len(self.readings))

    def give_with_backlog(self):
        user, device = self.random.choice(USERS), self.random.choice(DEVICES)
        change(self.any_node(), {"name": user, "add": {"devices": device}}, backlog="true")
        self.first[user][device] = 0

    def replace(self):
        user = self.random.choice(USERS)
        devices = [user, *self.random.sample(DEVICES, 2)]
        change(self.any_node(), {"name": user, "claims": {"devices": devices}})
        self.first[user] = {device: self.first[user].get(device, len(self.readings)) for device in devices}

    def rotate(self):
        user = self.random.choice(USERS)
        self.logins[user]["password"] = (
            ask_users(self.any_node(), "POST users/rotate", name=user).json()["secret"].encode()
        )
        # The first login with the new secret closes the connections with the old one, so the apps switch together.
        online = [app for app in self.apps if app.user == user and app.client is not None]
        for app in online:
            app.client.disconnect()
        for app in online:
            self.connect(app)

    # Apps.

    def connect(self, app):
        app.node = self.any_node()
        app.client = app.node.client(app.client_id, clean=False, **self.logins[app.user])
        if not app.subscribed:
            assert app.client.subscribe(("d/+/#" if app.is_wide else f"d/{app.user}/#", 1)) == [1]
            app.subscribed = {app.user, *(DEVICES if app.is_wide else ())}

    def come_or_go(self):
        app = self.random.choice(self.apps)
        if app.client is None:
            self.connect(app)
            return
        if self.random.random() < 0.7:  # otherwise its readings stay unacknowledged
            self.check(app)
        app.client.disconnect()
        app.client = None

    def subscribe(self):
        for app in self.some_online_app():
            for device in sorted(set(DEVICES) - app.subscribed):
                is_granted = app.client.subscribe((f"d/{device}/#", 1)) != [REFUSED]
                assert is_granted == (self.grants_wide or device in self.first[app.user])
                if is_granted:
                    app.subscribed.add(device)
            for message in app.client.waiting_messages():  # the client has acknowledged these meanwhile
                self.note_received(app, int(message.payload))

    # The operator.

    def reload(self):
        unrelated = {"allow": "subscribe", "topic": f"news/{len(self.readings)}"}
        self.any_node().reload(auth=self.auth | {"acl": [unrelated, *self.auth["acl"]]})

    def kill(self):
        node = self.any_node()
        node.kill()
        self.plants.pop(node, None)
        for app in self.apps:
            if app.node is node:
                app.client = None
        node.start()
