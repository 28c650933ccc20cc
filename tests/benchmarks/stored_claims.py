"""Compare the broker's CPU time for giving a user one more device: by a claim, and by a reload with one rule per user.

Each user has two persistent sessions, which are offline, except those of the changed user. The exit code is 1 if a change
takes more than a fiftieth of a reload.
"""

import argparse
import sys
import tempfile
from pathlib import Path

import psutil

from tests.harness import packets
from tests.harness.access import SiteBroker
from tests.harness.customers import auth_in, change, create
from tests.harness.http import request
from tests.harness.raw_client import SUBACK, close_all

CHANGES = 100  # the kernel counts CPU time in steps of 10 ms
READINGS = 50_000
LEAST_RATIO = 50
LIMITS = {"connect_rate_per_address": "1000000/s"}


def cpu_s(broker, action):
    process = psutil.Process(broker.process.pid)
    before = sum(process.cpu_times()[:2])
    action()
    return sum(process.cpu_times()[:2]) - before


def reload(broker, auth):
    broker.edit(auth=auth)
    assert request(broker.data / "admin.sock", "/api/v1/reload", method="POST", timeout=300).status == 200


def leave_sessions(broker, logins):
    sessions = [(f"{name}-{app}", name) for name in logins for app in ("phone", "tablet")]
    for start in range(0, len(sessions), 200):
        clients = []
        for client_id, name in sessions[start : start + 200]:
            clients.append(broker.dial())
            clients[-1].send(
                packets.connect(client_id, clean=False, **logins[name]) + packets.subscribe(1, (f"d/{name}/#", 1))
            )
        for client in clients:
            assert client.expect(SUBACK)[-1] == 1
        close_all()


def catch_up_us(broker, plant_login, login):
    """Return the CPU time for each reading that waits for a user's session."""
    name = login["username"]
    plant = broker.client("plant", **plant_login)
    plant.send(packets.publish(f"d/{name}/flow", b"21.5") * READINGS)
    plant.publish(f"d/{name}/flow", b"21.5")
    return (
        cpu_s(broker, lambda: broker.client(f"{name}-phone", clean=False, **login).messages(READINGS)) / READINGS * 1e6
    )


def measure(broker, auth, users):
    names = [f"user-{number}" for number in range(users)]
    logins = {}
    creation_s = cpu_s(broker, lambda: logins.update(create(broker, **{name: name for name in names})))
    sys.stdout.write(f"create {users:,} users with claims: {creation_s:.2f} s\n")
    leave_sessions(broker, logins)
    plant = create(broker, plant=[])["plant"]
    sys.stdout.write(f"catch-up: {catch_up_us(broker, plant, logins[names[1]]):.1f} us per message\n")

    for app in "phone", "tablet":
        assert broker.client(f"{names[0]}-{app}", clean=False, **logins[names[0]]).session_present
    entries = [{"name": names[0], "claims": {"devices": [names[0], number]}} for number in range(CHANGES)]
    one_s = cpu_s(broker, lambda: [change(broker, entry) for entry in entries]) / CHANGES
    sys.stdout.write(f"change one user: {one_s * 1000:.1f} ms\n")
    all_s = cpu_s(broker, lambda: change(broker, *({"name": name, "add": {"devices": "more"}} for name in names)))
    sys.stdout.write(f"change all users: {all_s:.2f} s\n")
    sys.stdout.write(
        f"catch-up with an added value: {catch_up_us(broker, plant, logins[names[2]]):.1f} us per message\n"
    )

    rules = [{"allow": "subscribe", "user": name, "topic": f"d/{name}/#"} for name in names]
    by_rules = {"password_file": auth["password_file"], "acl": rules}
    reload(broker, by_rules)
    rules.append(rules[0] | {"topic": "d/more/#"})
    reload_s = cpu_s(broker, lambda: reload(broker, by_rules))
    sys.stdout.write(f"reload with {users:,} rules: {reload_s:.2f} s, or {reload_s / one_s:.0f} changes\n")
    return reload_s / one_s


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--users", type=int, default=10_000)
    users = parser.parse_args().users
    with tempfile.TemporaryDirectory() as folder:
        auth = auth_in(Path(folder))
        with SiteBroker(Path(folder), auth=auth, limits=LIMITS) as broker:
            return int(measure(broker, auth, users) < LEAST_RATIO)


if __name__ == "__main__":
    sys.exit(main())
