"""One seeded run of the delivery model, as `make model` and the tests call it."""

from tests.broker.model import rules, trace
from tests.broker.model.site import rules as site_rules
from tests.broker.model.untuned import rules as untuned_rules
from tests.jetstream.model import rules as cluster_rules, untuned as untuned_cluster

KINDS = {
    "simulation": rules,
    "site": site_rules,
    "untuned": untuned_rules,
    "cluster": cluster_rules,
    "untuned-cluster": untuned_cluster,
}


def failure_of(kind, seed, *, shortens=True):
    """Run a seed. Return the broken rule and the trace, or "" if it passes."""
    simulation, error = KINDS[kind].run(seed)
    if error is None:
        return ""
    return trace.describe(*trace.shorten(simulation, error)) if shortens else trace.explain(error)


def packets_of(kind, seed):
    """Run a seed. Return its steps, what was sent in each, and a checksum of all bytes that subscribers got."""
    simulation, _ = KINDS[kind].run(seed)
    return simulation.steps, simulation.notes, simulation.checksum
