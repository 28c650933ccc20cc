"""The new commands meet a broker that still runs the last release, because nobody has restarted it."""

import pytest

from tests.harness.access import SiteBroker

pytestmark = pytest.mark.slow
COMMANDS = {"topic": "mail/#", "log": "mail", "expires_after": "1d", "mailbox": "mail/%c/#"}


def test_a_deletion_is_not_offered_if_the_broker_would_delete_more_than_was_counted(tmp_path, last_release):
    broker = SiteBroker(tmp_path, topics=[COMMANDS])
    broker.program = last_release
    with broker, broker.client("office") as office:
        office.publish("old/mode", b"on", qos=1, retain=True)
        office.publish("mail/vent/set", b"open", qos=1)
        for command in ("retained", "rm", "old/#"), ("mailbox", "withdraw", "mail/#"):
            assert "restart it, or add --apply" in broker.run(*command).err
            assert broker.run(*command, "--apply").out.startswith(b"1 ")
