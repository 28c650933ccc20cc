"""`highway` with the cluster's long periods shortened to seconds, so that a test outlives each several times.

`test_ageing.py` fails for a period of a minute or more that isn't listed here.
"""

import pkgutil
import runpy
import sys

from tests.harness.broker_process import wait_until

PERIODS = {
    "highway.jetstream.checkpoints:_FOLLOWED_S": 2,
    "highway.jetstream.owners:_DELETED_S": 3,
    "highway.jetstream.log:_MAX_AGE_STEP_MS": 250,
    "highway.broker.cluster.feed:_KEPT_S": 2,
    "highway.broker.cluster.node:ClusterPeers.late_ms": 3000,
    "highway.server.cluster.roster:KEEP_MS": 3000,
}
# A node purges `HW_state` only at a checkpoint, and some tests kill it within seconds.
_CHECKPOINTS = {"highway.jetstream.engine:_COPY_S": 1}


def with_short_periods(node):
    node.program = [sys.executable, "-m", __name__]
    return node


def start_of_state(server):
    """Return the first sequence number of `HW_state`, which rises whenever `_FOLLOWED_S` has come due."""
    streams = (one for account in server.state().get("account_details", ()) for one in account.get("stream_detail", ()))
    return next((one["state"]["first_seq"] for one in streams if one["name"] == "HW_state"), 0)


def outlive_periods(server, node, times=3):
    """Keep changing the state until it has been purged several times."""
    starts = set()

    def has_aged():
        node.client("ageing", clean=False).disconnect()
        starts.add(start_of_state(server))
        return len(starts - {0}) > times

    wait_until(has_aged, every=0.3, what="purges of HW_state")


if __name__ == "__main__":
    for name, value in (PERIODS | _CHECKPOINTS).items():
        owner, _, attribute = name.replace(":", ".").rpartition(".")
        assert pkgutil.resolve_name(name) > value
        setattr(pkgutil.resolve_name(owner), attribute, value)
    runpy.run_module("highway", run_name="__main__")
