"""Run a topology through its rounds, and report what the oracle finds. `make model KIND=topologies` starts here."""

import asyncio
import random
import tempfile
import traceback
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from highway.bridge import handshake
from tests.bridge.seeded import without_warnings
from tests.bridge.topologies.exceptions import Setting
from tests.bridge.topologies.graph import RELEASE
from tests.bridge.topologies.network import Network, NoRestError
from tests.bridge.topologies.oracle import expectations, faults_of
from tests.bridge.topologies.script import Publish, draw_rounds
from tests.bridge.topologies.shapes import draw_topology
from tests.harness.timing import PATIENCE_S

SHOWN_FAULTS = 6
TICK_S = 0.05


def drawn(seed):
    """Return a seed's topology and rounds."""
    chance = random.Random(seed)
    topology = draw_topology(chance)
    return topology, draw_rounds(chance, topology)


def failure_of(seed):
    """Run a seed for a campaign, which can't skip it. Return the report, or "" if it passes."""
    try:
        return report_of(*drawn(seed))
    except pytest.skip.Exception as error:
        return str(error)


def report_of(topology, rounds):
    """Return what has failed, the topology and the rounds so far; "" if all is well."""
    begun = []
    with tempfile.TemporaryDirectory() as folder, without_warnings(), _short_pauses():
        try:
            faults = asyncio.run(_run(topology, rounds, Path(folder), begun))
        except NoRestError as error:
            faults = [str(error)]
        except Exception:  # noqa: BLE001  the report has it
            faults = [traceback.format_exc()]
    if not faults:
        return ""
    more = [f"and {len(faults) - SHOWN_FAULTS} more"] if len(faults) > SHOWN_FAULTS else []
    return "\n".join([*faults[:SHOWN_FAULTS], *more, str(topology), *map(_shown, begun)])


@contextmanager
def _short_pauses():
    with patch.object(handshake, "LOGIN_PAUSE_S", 0), patch("highway.bridge.bridge.TICK_S", TICK_S):
        yield


async def _run(topology, rounds, folder, begun):
    """Return the faults of the first round that has any. Each round is added to `begun`."""
    async with Network(topology, folder) as network, asyncio.timeout(3 * PATIENCE_S):
        await network.start(rounds[0].late)
        for one in rounds:
            begun.append(one)
            for step in one.steps:
                await network.apply(step)
            await network.end_round()
            if faults := list(_faults(topology, begun, network.stored)):
                return faults
    return []


def _faults(topology, rounds, stored):
    for index, one in enumerate(rounds):
        for batch in one.batches:
            interruptions = {
                bridge: _interruptions(topology, bridge, batch, rounds[index:]) for bridge in topology.bridges
            }
            setting = Setting(topology, batch.is_retained, one.late, interruptions)
            yield from faults_of(batch, expectations(setting, batch), stored)


def _interruptions(topology, bridge, batch, rounds):
    """Count the interruptions of a bridge that can affect a batch of the first round."""
    # Retained messages are exchanged again at each connection, and a killed broker resumes at its stored position.
    is_exposed_later = batch.is_retained or RELEASE in (topology.kinds[bridge.owner], topology.kinds[bridge.remote])
    return sum(one.interruptions(bridge) for one in (rounds if is_exposed_later else rounds[:1]))


def _shown(one):
    late = f" before the first connection of {', '.join(bridge.name for bridge in one.late)}" if one.late else ""
    steps = [f"{step.number}@{step.broker}" if isinstance(step, Publish) else repr(step) for step in one.steps]
    return f"round{late}: {' '.join(steps)}"
