"""With `acl_wide_subscriptions: filter`, an `Audience` changes what a message costs, but not who gets it."""

import random
from collections import defaultdict

import pytest

from highway.broker.access.authorisation import Permissions
from highway.broker.logs import backlog, subscribers
from tests.broker.access.customer_site import OWN_DEVICES, Site, got, rule
from tests.broker.access_rules import ALL_OF_OPS, ops
from tests.harness import packets
from tests.harness.depth import seeds

USERS = ("anna", "ben", "carl", "dora")
DEVICES = ("p1", "p2", "p3", "p4")
TOPICS = ["d", *(f"d/{device}{rest}" for device in (*DEVICES, *USERS) for rest in ("", "/flow", "/secret", "/a/b"))]
FILTERS = ["d/+/#", "d/+/#", "d/#", "#", "d/+/flow", "+/p1/+", "d/p2/#", "$share/g/d/+/#"]
RULES = [
    OWN_DEVICES,
    rule("d/%u/#"),
    rule("d/%c/flow"),
    rule("d/+/flow"),
    rule("d/p3/#", "replay"),
    rule("+/p4/+"),
    rule("d"),
    rule("d/+/secret", allow=False),
    rule("d/p1/#", allow=False),
    rule("d/#", allow=False),
    rule("#", role="support"),
]


def received(directory, seed):
    """Return what each user gets on each topic, with random rules, claims, subscriptions, absences and restarts."""
    rng = random.Random(seed)
    site = Site(directory, acl_grants_wide=True)
    online, found = {}, defaultdict(list)
    for user in USERS:
        site.create(user, *rng.sample(DEVICES, rng.randrange(3)))
    for step in range(150):
        user = rng.choice(USERS)
        action = rng.choices(
            ["publish", "visit", "subscribe", "leave", "claim", "reload", "restart"], [9, 5, 4, 1, 3, 1, 0.3]
        )
        if action == ["publish"]:
            topics = rng.choices(TOPICS, k=rng.choice([1, 5, 80]))
            retained = [rng.random() < 0.1 for _ in topics]
            payloads = [b"%d-%d" % (step, number) for number in range(len(topics))]
            sent = zip(topics, payloads, retained, strict=True)
            ops(site, b"".join(packets.publish(to, text, qos=1, packet_id=1, retain=kept) for to, text, kept in sent))
        elif action == ["visit"] and user in online:
            online.pop(user).drop()
        elif action == ["visit"]:
            online[user] = site.app(user, receive_maximum=rng.choice([2, 100]))
        elif action == ["subscribe"] and user in online:
            online[user].subscribe((rng.choice(FILTERS), rng.randrange(3)), subscription_identifier=rng.randrange(1, 4))
        elif action == ["leave"] and user in online:
            online[user].unsubscribe(rng.choice(FILTERS))
        elif action == ["claim"]:
            claim, values = ("role", ["support"]) if rng.random() < 0.2 else ("devices", [rng.choice(DEVICES)])
            site.change(user, claim=claim, backlog=rng.random() < 0.3, **{rng.choice(["add", "remove"]): values})
        elif action == ["reload"]:
            site.reload(acl=(ALL_OF_OPS, *rng.sample(RULES, rng.randrange(1, 6))), acl_grants_wide=rng.random() < 0.8)
        elif action == ["restart"]:
            online.clear()
            site.restart()
        site.advance(0.01)
        for name, app in online.items():
            for message in app.drain():
                found[name, message.topic].append((message.payload, message.qos, message.retain, message.properties))
    site.dispose()
    return found


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10))
@pytest.mark.interpreted("replaces a compiled method")
def test_everybody_gets_the_same_messages_as_without_an_audience(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(subscribers, "FEW_READERS", seed % 2)
    monkeypatch.setattr(backlog, "MAX_BACKLOG", (5, 1000)[seed % 3 == 0])
    with_audience = received(tmp_path / "with", seed)
    monkeypatch.setattr(Permissions, "readable_parts", lambda *_: None)
    assert with_audience == received(tmp_path / "without", seed)


def test_no_app_examines_the_readings_of_other_customers(tmp_path, monkeypatch):
    site = Site(tmp_path, acl_grants_wide=True)
    apps = []
    for number in range(20):
        site.create(f"app{number}", f"p{number}")
        apps.append(site.app(f"app{number}", "d/+/#"))
    apps.pop().drop()
    monkeypatch.setattr(backlog, "MAX_BACKLOG", 5)
    for number in range(20):
        site.send(f"p{number}", str(number))
    assert [got(app) for app in [*apps, site.app("app19")]] == [[str(number)] for number in range(20)]
    assert site.broker.core.counters.skipped["denied"] <= backlog.MAX_BACKLOG
    site.dispose()
