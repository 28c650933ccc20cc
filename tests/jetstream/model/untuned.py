"""An `UntunedSite` on a cluster, and the choice of its steps from a seed."""

from tests.broker.model.choices import BOOLEANS, dictionaries, either, one_of
from tests.broker.model.site.rules import in_turn, step
from tests.broker.model.untuned import rules, sizes
from tests.broker.model.untuned.layout import FileConfiguration
from tests.broker.model.untuned.site import UntunedSite
from tests.jetstream.model.cluster import Cluster
from tests.jetstream.model.cluster_site import TAKEOVER_S, OnCluster
from tests.jetstream.model.keeping import ClusterKeeping
from tests.jetstream.model.rules import ELECT

SETUPS = dictionaries(rules.FILES | rules.SPACES | {"nodes": one_of(2, 2, 3), "lagging_replicas": BOOLEANS})
SPARED_LOOK_S = 33  # a log that has spared a backlog is looked at again after this time
WATCH_S = 11
LOSE_NODE = step("lose_node", one_of(0, 1, 2), one_of(0, 0, TAKEOVER_S))
GROUPS = (
    *rules.GROUPS,
    [LOSE_NODE, in_turn(step("worker_starts", rules.WORKER), rules.JOB, LOSE_NODE)],
    [in_turn(ELECT, either(rules.CRASH, rules.COMMAND, rules.RELAY, rules.AWAY))],
)


class UntunedCluster(FileConfiguration, Cluster):
    def __init__(self, *callbacks, nodes=2, spare_kib=None, **options):
        super().__init__(*callbacks, nodes=nodes, is_scaled=spare_kib is not None, **options)
        if spare_kib is not None:
            self.world.store_bytes = sizes.disk_bytes(spare_kib, has_backups=False)

    def back_up(self, nights):
        """A cluster's backup takes no space at the servers."""


class UntunedClusterSite(OnCluster, UntunedSite):
    harness_type, keeping_type = UntunedCluster, ClusterKeeping
    writing_pauses_s = ()
    retention_pauses_s = (2.1,)  # the oldest node looks for old messages once a second

    def _leap(self, seconds):
        self.harness.world.leap(seconds)

    def _let_retention_work(self):
        self.wait(*self.retention_pauses_s)
        nodes = self.harness.nodes
        if self.keeping.unawaited_logs() and len(nodes[0].storage.cluster.others()) >= len(nodes):
            self.wait(TAKEOVER_S)  # no node has the sessions of a lost one yet
        # Meanwhile, a log's last session may end.
        waited_s = dict.fromkeys(self.keeping.unawaited_logs(), 0)
        while waited_s and max(waited_s.values()) < SPARED_LOOK_S:
            self.wait(WATCH_S)
            waited_s = {log: waited_s.get(log, -WATCH_S) + WATCH_S for log in self.keeping.unawaited_logs()}
        self.keeping.check_kept()

    def lose_node(self, number, downtime_s):
        """Kill one node, and start it again. The clients of the other nodes stay connected."""
        node = self.harness.nodes[number % len(self.harness.nodes)]
        node.kill()
        self.note_crash(self.moment(), is_power_cut=False)
        self.tell_parts("node_lost")
        self.wait(downtime_s)
        node.start()


def run(seed):
    """Take the steps of a seed; return the site, and its error or None."""
    return rules.run_with(UntunedClusterSite, GROUPS, lambda random: SETUPS(random) | {"seed": seed}, seed)
