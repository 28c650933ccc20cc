"""A fleet logs in after a restart, with generated secrets and with tokens. Then clients try tokens with unknown keys.

Each sensor has a stored session with one subscription, and stays connected. Each token has about 1 KiB, like an access
token of Keycloak. The exit code is 1 if a target is missed:

- the fleet's logins cause one request for keys, and take at most twice the CPU time of logins with generated secrets;
- logins with unknown keys cause at most one request in 3 s.
"""

import argparse
import statistics
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

from highway.foundations.process import raise_open_file_limit
from tests.benchmarks.logins import NEW_AND_SUBSCRIBED, SESSION_PRESENT, log_in
from tests.harness import packets
from tests.harness.access import SiteBroker, add_users
from tests.harness.issuer import KEYS, Issuer

AT_ONCE = 32
MAX_CPU_RATIO = 2.0
MIN_PAUSE_S = 3.0
REFUSED = b"\x20\x02\x00\x04"
RULE = {"allow": ["publish", "subscribe"], "topic": "devices/%u/#"}
SECRETS = "generated secrets"
USUAL_CLAIMS = {
    "jti": "0b7e1d6c-5a49-4f0e-9c55-3d1f6f1f8a27",
    "sid": "7c0f3b52-91aa-4d0b-8f3e-6a2c9e4d1b80",
    "typ": "Bearer",
    "azp": "dashboard",
    "scope": "openid profile email",
    "allowed-origins": ["https://dashboard.example.com"],
    "realm_access": {"roles": ["default-roles-app", "offline_access", "uma_authorization"]},
    "resource_access": {"account": {"roles": ["manage-account", "manage-account-links", "view-profile"]}},
    "customer": "acme",
}


class Fleet:
    """A broker, and the CONNECT packets of sensors that have their sessions there."""

    def __init__(self, folder, auth, logins):
        self.broker = SiteBroker(folder, auth=auth)
        self.connects = [packets.connect(name, clean=False, **login) for name, login in logins.items()]
        subscribes = [packets.subscribe(1, (f"devices/{name}/commands", 1)) for name in logins]
        self.log_in(list(map(bytes.__add__, self.connects, subscribes)), NEW_AND_SUBSCRIBED)

    def log_in(self, requests, expected, at_once=AT_ONCE):
        """Start the broker, send the requests, and return the times."""
        with self.broker as broker:
            return log_in(broker.port, broker.process.pid, requests, expected, at_once)


def compare(folder, issuer, sensors, rounds):
    """Print the CPU time of each kind of login, and return whether the targets are met."""
    names = [f"sensor-{number}" for number in range(sensors)]
    (folder / SECRETS).mkdir()
    secrets = add_users(folder / SECRETS / "passwd", *names)
    fleets = {SECRETS: Fleet(folder / SECRETS, {"password_file": "passwd", "acl": [RULE]}, secrets)}
    for algorithm in "RS256", "ES256":
        key = issuer.publish(algorithm, algorithm)
        logins = {
            name: {"username": "token", "password": issuer.token(name, key=key, **USUAL_CLAIMS)} for name in names
        }
        (folder / algorithm).mkdir()
        fleets[algorithm] = Fleet(folder / algorithm, issuer.auth(RULE, prefix=""), logins)

    cpu_s, requests = {kind: [] for kind in fleets}, dict.fromkeys(fleets, 0)
    for _ in range(rounds):
        for kind, fleet in fleets.items():
            issuer.requests.clear()
            cpu_s[kind].append(fleet.log_in(fleet.connects, SESSION_PRESENT).cpu_s)
            requests[kind] = max(requests[kind], len(issuer.times_of(KEYS)))

    is_met = True
    for kind, times in cpu_s.items():
        median_s = statistics.median(times)
        ratio = median_s / statistics.median(cpu_s[SECRETS])
        sys.stdout.write(f"{kind}: CPU time {median_s:.2f} s, {ratio:.2f} times; requests for keys: {requests[kind]}\n")
        is_met &= ratio <= MAX_CPU_RATIO and requests[kind] <= 1
    return is_met


def try_unknown_keys(folder, issuer, count):
    """Print the requests that logins with unknown keys cause, and return whether the target is met."""
    tokens = [issuer.key.sign(issuer.claims(), kid=f"unknown-{number}") for number in range(count)]
    connects = [packets.connect("", username="token", password=token) for token in tokens]
    issuer.requests.clear()
    with SiteBroker(folder, auth=issuer.auth(RULE)) as broker:
        began = time.monotonic()
        times = log_in(broker.port, broker.process.pid, connects, REFUSED, at_once=max(1, count // 5))
    caused = sum(when >= began for _, when in issuer.requests)
    pause_s = min(later - earlier for earlier, later in pairwise(issuer.times_of(KEYS)))
    sys.stdout.write(
        f"{count:,} unknown keys: {caused} requests in {times.elapsed_s:.1f} s, at least {pause_s:.2f} s apart\n"
    )
    return pause_s >= MIN_PAUSE_S and caused <= times.elapsed_s / MIN_PAUSE_S + 1


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sensors", type=int, default=10_000)
    parser.add_argument("--unknown", type=int, default=1000, help="logins with unknown keys")
    parser.add_argument("--rounds", type=int, default=3, help="restarts, of which the median counts")
    options = parser.parse_args()
    raise_open_file_limit()
    with tempfile.TemporaryDirectory() as folder, Issuer() as issuer:
        is_cheap = compare(Path(folder), issuer, options.sensors, options.rounds)
        is_calm = try_unknown_keys(Path(folder), issuer, options.unknown)
    sys.exit(0 if is_cheap and is_calm else 1)


if __name__ == "__main__":
    main()
