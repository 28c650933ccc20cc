"""Release 0.9.0 opens what tokens and connection events have stored, and a second upgrade continues from there."""

import subprocess

from tests.harness.access import SiteBroker
from tests.harness.broker_process import PROGRAM, wait_until
from tests.harness.connection_events import ENTRY, ONLINE, expect_reasons, wait_for_queued_events
from tests.harness.http import ask
from tests.harness.issuer import Issuer
from tests.harness.raw_client5 import RawClient5
from tests.releases.programs import release_of

OWN = {"allow": ["publish", "subscribe"], "topic": "c/%{customer}/#"}
BACKEND = {"allow": ["publish", "subscribe"], "topic": "#", "anonymous": True}
VERSION = {"allow": ["subscribe"], "topic": "$SYS/#"}


def test_a_rollback_and_a_second_upgrade_keep_the_session_the_will_and_the_events(tmp_path, release_0_9_0):
    with Issuer() as issuer:
        auth = issuer.auth(OWN, BACKEND, VERSION) | {"anonymous": True}
        login = {"username": "token", "password": issuer.token(customer="acme")}
        login |= {"clean_start": False, "session_expiry_interval": 3600}
        will = {"will": ("c/acme/state", b"gone", 1, False), "will_properties": {"will_delay_interval": 3600}}
        with SiteBroker(tmp_path, topics=[ENTRY], auth=auth) as broker:
            RawClient5.connected(broker.port, "page", **login, **will).subscribe(("c/acme/pump", 1))
            RawClient5.connected(broker.port, "other", **login, **will)
            wait_for_queued_events(broker)
            broker.kill()  # so that the connections stay marked as open

            verify = [*release_0_9_0, "log", "verify", "--data-dir", broker.data]
            subprocess.run(verify, check=True, capture_output=True)
            broker.program = release_0_9_0
            broker.edit(auth={"anonymous": True, "acl": [BACKEND, VERSION]})
            assert release_of(broker.start()) == "0.9.0"
            assert [ask(broker, "sessions/page")[key] for key in ("user", "subscriptions")] == ["jwt-anna", 1]
            broker.client("backend").publish("c/acme/pump", b"meanwhile")
            assert broker.stop() == 0
            subprocess.run(verify, check=True, capture_output=True)

            broker.program = PROGRAM
            broker.edit(auth=auth)
            expect_reasons(broker.start(), "page", ONLINE, "crash")
            assert RawClient5.connected(broker.port, "page", **login).message().payload == b"meanwhile"
            expect_reasons(broker, "page", ONLINE, "crash", ONLINE)
            backend = broker.client("backend")
            backend.subscribe(("c/acme/state", 1))
            assert broker.run("sessions", "drop", "other").code == 0  # this ends the will's delay
            assert backend.message().payload == b"gone"
            assert not broker.lines("error|Traceback")


def test_release_0_10_0_grants_nothing_for_missing_or_unknown_claims(tmp_path, release_0_10_0):
    for_tokens = {"allow": "publish", "topic": "c/#", "user": ["jwt-*"]}
    with (
        Issuer() as issuer,
        SiteBroker(tmp_path, auth=issuer.auth(for_tokens, VERSION) | {"anonymous": True}) as broker,
    ):

        def leave_will(name, **claims):
            login = {"password": issuer.token(name, **claims), "clean_start": False, "session_expiry_interval": 3600}
            will = {"will": ("c/acme/state", name.encode(), 1, False), "will_properties": {"will_delay_interval": 3600}}
            RawClient5.connected(broker.port, name, **login, **will).close()
            wait_until(lambda: not broker.session(name)["online"])

        leave_will("unknown", customer="acme")
        broker.reload(auth=issuer.auth(OWN, for_tokens, VERSION) | {"anonymous": True})
        leave_will("missing")
        leave_will("known", customer="acme")
        broker.stop()

        subprocess.run([*release_0_10_0, "config", "check", "-c", broker.data / "last-good.yaml"], check=True)
        broker.program = release_0_10_0
        broker.edit(auth=issuer.auth(OWN, BACKEND, VERSION) | {"anonymous": True})
        assert release_of(broker.start()) == "0.10.0"
        backend = broker.client("backend")
        backend.subscribe(("c/acme/state", 1))
        for name in "unknown", "missing", "known":
            assert broker.run("sessions", "drop", name).code == 0  # this ends the will's delay
        assert backend.message().payload == b"known"
        assert not broker.lines("error|Traceback")
