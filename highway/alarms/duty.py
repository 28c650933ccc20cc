"""What both kinds of alarms share: one node of a cluster sends them, a few in each turn of the event loop."""

from highway.broker.core import Core

_TASK = "=alarms"  # no bridge or sink can have this name
STEP_ALARMS = 200  # in one turn of the event loop, about 20 us each


async def is_in_charge(core: Core) -> bool:
    """Return whether this node sends all alarms. If so, it now has all that the others have stored."""
    cluster = core.storage.cluster
    return cluster is None or await cluster.claim(_TASK)
