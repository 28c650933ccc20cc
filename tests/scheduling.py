"""Decide which worker runs which tests, and in which order, so that no core is idle."""

from zlib import crc32

from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

# These take longest, in `make test` or among the slow tests. If one began late, the other workers would be idle.
LONGEST = (
    "tests/crash",
    "tests/long_life/test_long_life.py",
    "tests/server/doors/test_mqtt.py",
    "tests/server/worn/test_longest_turns.py",
    "tests/server/http/test_dashboard_clicks.py",
    "tests/broker/model/test_model.py",
    "tests/bridge/test_third_parties.py",
    "tests/releases/test_sensors.py",
    "tests/server/http/test_dashboard.py",
    "tests/alarms/test_model.py",
    "tests/server/http/test_dashboard_freshness.py",
    "tests/erasure/test_crashes.py",
    "tests/releases/test_operations.py",
    "tests/releases/test_partners.py",
    "tests/releases/test_rolling_upgrade.py",
    "tests/storage/test_crash.py",
    "tests/server/health/test_kinds.py",
    "tests/server/http/test_sensors.py",
    "tests/server/http/test_dashboard_charts.py",
    "tests/server/test_plugins.py",
    "tests/server/test_login.py",
    "tests/storage/test_backup.py",
    "tests/integration/test_guides.py",
    "tests/server/http/test_dashboard_pages.py",
    "tests/exit_codes/test_tools.py",
    "tests/exit_codes/test_clients.py",
    "tests/jetstream/test_takeover.py",
    "tests/test_dist.py",
    "tests/sinks/test_topic_survey.py",
    "tests/releases/test_stored.py",
    "tests/releases/test_details.py",
    "tests/jetstream/test_twins.py",
    "tests/jetstream/test_erasure.py",
)
# It only computes, so it uses the core that the last waiting tests leave free.
LAST = "tests/test_ageing.py"


def place_of(scope: str) -> tuple[int, int]:
    """Return a sort key. The checksum mixes the folders, because some mostly compute and others mostly wait."""
    if scope in LONGEST:
        return 0, LONGEST.index(scope)
    return 2 if scope == LAST else 1, crc32(scope.encode())


class FileScheduling(LoadFileScheduling):
    """Runs each test file in one process, with its brokers. All files of `tests/crash` share a process."""

    def _split_scope(self, nodeid: str) -> str:
        return "tests/crash" if nodeid.startswith("tests/crash/") else super()._split_scope(nodeid)

    def _assign_work_unit(self, node: WorkerController) -> None:
        self.workqueue.move_to_end(min(self.workqueue, key=place_of), last=False)
        super()._assign_work_unit(node)
