"""Random ACL files give the same deliveries on mosquitto and, imported, on Highway."""

import getpass
import random
import shutil

import pytest
import yaml

from tests.harness.access import SiteBroker, add_users, serving
from tests.harness.broker_process import free_port
from tests.harness.commands import highway
from tests.harness.depth import seeds
from tests.harness.raw_client import RawClient

pytestmark = pytest.mark.skipif(shutil.which("mosquitto") is None, reason="mosquitto is not installed")

SEEDS = seeds(8)
USERS = ["anna", "b b", "c+d"]
CLIENTS = {"one": "anna", "two": "anna", "anna": "b b", "four": "c+d", "five": None}  # the user of each client id
LEVELS = ["a", "anna", "b b", "one", "five", "x-anna"]
TOPICS = [*LEVELS, *(f"{first}/{second}" for first in LEVELS[:3] for second in [*LEVELS, ""]), "a/a/anna", "/a"]
# Every client may use this topic. Its messages show that the earlier ones have arrived.
END = "end/of/the/round"


def random_filter(rng, *more):
    levels = rng.choices(["a", "a", "anna", "b b", "+", "+", *more], k=rng.randint(0, 2))
    return "/".join([*levels, "#"] if not levels or rng.random() < 0.4 else levels)


def random_acl(rng):
    lines = [f"topic {END}"]
    for user in [None, *rng.sample(USERS, 3), rng.choice(USERS)]:
        if user is not None:
            lines += ["", "# a user", f"user  {user} ", f"topic {END}"]
        for _ in range(rng.randint(0, 5)):
            keyword = rng.choice(["topic", "topic", "pattern"])
            topic = random_filter(rng, *(["%u", "%c", "x-%u"] if keyword == "pattern" else []))
            access = rng.choice(["read", "write", "readwrite", "deny", "readwrite" if " " in topic else ""])
            if (keyword, access) != ("topic", "deny") or topic not in ("#", "+/#", "+/+/#"):  # these would deny END
                lines.append(f"{keyword} {access} {topic}")
    return rng.choice(["\n", "\r\n"]).join(lines)


def deliveries(port, logins, seed, expected):
    """Return the live, queued and retained messages that each client gets when all publish on all topics.

    Highway sends retained messages in parts, which END may overtake. So a client also waits for the `expected` number.
    """
    rng = random.Random(seed)
    filters = {name: rng.choice(["#", random_filter(rng)]) for name in CLIENTS}

    def connect(name):
        will = (rng.choice(TOPICS), b"will", 1, False)  # which may be denied
        return RawClient.connected(port, name, clean=False, will=will, **logins.get(CLIENTS[name], {}))

    def received(client, key):
        mark = repr(key).encode()
        client.publish(END, mark)
        messages, has_ended = [], False
        while not has_ended or len(messages) < len(expected.get(key, ())):
            message = client.message()
            has_ended |= message.payload == mark
            if message.topic != END:
                messages.append((message.topic, message.payload, message.retain))
        return sorted(messages)

    clients = {name: connect(name) for name in CLIENTS}
    for name, client in clients.items():
        assert client.subscribe((filters[name], 1), (END, 1)) == [1, 1]
    clients.pop("two").disconnect()
    for name, client in clients.items():
        for topic in TOPICS:
            client.publish(topic, name.encode(), retain=True)
    clients["two"] = connect("two")
    found = {}
    for name, client in clients.items():
        found[name, "published"] = received(client, (name, "published"))
        client.subscribe((filters[name], 1))
        found[name, "retained"] = received(client, (name, "retained"))
        client.disconnect()
    return found


def test_imported_rules_deliver_what_mosquitto_delivers(tmp_path):
    logins, count = add_users(tmp_path / "passwd", *USERS), 0
    acl, config = tmp_path / "acl", tmp_path / "mosquitto.conf"
    for seed in SEEDS:
        acl.write_text(random_acl(random.Random(seed)))
        port = free_port()
        config.write_text(
            f"user {getpass.getuser()}\nlistener {port} 127.0.0.1\nallow_anonymous true\nlog_type error\n"
            f"set_tcp_nodelay true\npassword_file {tmp_path / 'passwd'}\nacl_file {acl}\n"
        )
        with serving(["mosquitto", "-c", config], port):
            expected = deliveries(port, logins, seed, {})
        auth = yaml.safe_load(highway("acl", "import", acl).out)["auth"]
        with SiteBroker(tmp_path, auth=auth | {"anonymous": True, "password_file": "passwd"}) as broker:
            assert deliveries(broker.port, logins, seed, expected) == expected, f"seed {seed}:\n{acl.read_text()}"
        shutil.rmtree(broker.data)
        count += sum(map(len, expected.values()))
    assert count > 10 * len(SEEDS)
