"""Choose the steps of a `ClusterSite` from a seed: those of a `Site`, and elections."""

from tests.broker.model.choices import BOOLEANS, dictionaries, either, one_of
from tests.broker.model.site import rules
from tests.broker.model.site.rules import in_turn, step
from tests.jetstream.model.cluster_site import ClusterSite

SETUPS = dictionaries(rules.CONFIGURATIONS | {"nodes": one_of(2, 2, 3), "lagging_replicas": BOOLEANS})
ELECT = step("elect", one_of(0, 0, 1, 2, 3, 5), one_of(0.5, 2, 5), BOOLEANS)
GROUPS = (*rules.GROUPS, *[[ELECT, in_turn(ELECT, either(rules.PUBLISH, rules.NUMBER, rules.CONNECT))]] * 3)


def run(seed):
    """Take the steps of a seed; return the site, and its error or None."""
    return rules.run_with(ClusterSite, GROUPS, lambda random: SETUPS(random) | {"seed": seed}, seed)
