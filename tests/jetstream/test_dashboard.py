"""The dashboard of one node shows the trend and the waiting messages of a device at another node."""

from playwright.sync_api import expect

from tests.harness.broker_process import free_port
from tests.harness.publisher import publish_all
from tests.jetstream.processes import ENTRY, wait_until_loaded
from tests.server.http.conftest import tab  # noqa: F401  (a fixture)

MAIL = {"topic": "mail/#", "log": "mail", "expires_after": "1d", "mailbox": "mail/%c/#"}


def test_trends_and_waiting_messages_are_the_same_at_every_node(new_node, tab):  # noqa: F811
    port = free_port()
    one = new_node(topics=[ENTRY, MAIL]).start()
    two = new_node(topics=[ENTRY, MAIL], http={"port": port}).start()
    wait_until_loaded(two)
    with one.client("pump", clean=False) as pump, one.client("valve") as valve:
        pump.subscribe(("plant/jobs", 1))
        for level in b"3", b"47", b"5":
            pump.publish("plant/pump", level)
        valve.publish("plant/valve", b"1")
        pump.disconnect()
        valve.disconnect()
    publish_all(two.port, "plant/jobs", [b"start", b"stop"])
    publish_all(one.port, "mail/valve/set", [b"open"])

    tab.goto(f"http://127.0.0.1:{port}/#/sensors")
    expect(tab.locator("[data-topic='plant/pump'] .trend")).to_have_text("(value) 3 to 47")
    expect(tab.locator("[data-topic='plant/valve'] .waits")).to_have_text("1 waiting")
    tab.get_by_role("link", name="2 waiting").click()
    expect(tab.locator("#session li .mono")).to_have_text(["start", "stop"])
    with two.client("pump", clean=False) as pump:
        pump.messages(2)
        expect(tab.locator("#session .note")).to_have_text("Nothing waits.")
