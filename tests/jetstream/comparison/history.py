"""One seeded history, on a single broker that stays where it is, and on a site that lives in a cluster and moves."""

import random
import shutil
import time
from contextlib import ExitStack

from highway.storage import CORRUPTION
from highway.storage.checking.directory_view import look_at
from highway.storage.gaps import UnusedOffsets
from tests.harness.broker_process import wait_until
from tests.harness.http import ask
from tests.harness.raw_client import RawClient
from tests.harness.raw_client5 import RawClient5
from tests.jetstream.comparison import answers
from tests.jetstream.comparison.past import reading, store_past
from tests.jetstream.sites import Site

LOGS = ("meter", "tank")
_ENTRY = {"time_field": "ts", "fields": ["temp", "hum"], "segment_bytes": "64KiB", "compression": "none"}


class History(ExitStack):
    """Both `sites` get each step. The first site is the single broker."""

    def __init__(self, directory, seed):
        super().__init__()
        self.rng = random.Random(seed)
        self.steps = []  # what has happened, for the report
        self.times_ms = []  # of the readings
        self.edges = {log: {0} for log in LOGS}  # the offsets at which a burst or a gap begins or ends
        self.bounds = {}  # by (site, log): the start and the end
        self.stored = {}  # by log: the offsets of its messages
        self.unmoved_gaps = {log: [] for log in LOGS}  # the guide says that a move drops their reasons
        self._entries = {log: _ENTRY | {"retention": "7d"} for log in LOGS}
        self._entries["tank"]["history"] = "3650d"
        self._days = 7
        self.has_past = self.rng.random() < 0.7
        self.sites = [
            self.enter_context(Site(directory / name, self._topics, is_cluster=is_cluster))
            for name, is_cluster in (("single", False), ("moving", not self.has_past))
        ]
        self.offsets = {site: answers.Offsets() for site in self.sites}

    @property
    def _topics(self):
        return [{"topic": f"{log}/+", "log": log, **keys} for log, keys in self._entries.items()]

    def end_of(self, log):
        return self.bounds[self.sites[0], log][1]

    def _agreed_bounds(self, site, log):
        found = set()

        def agree():
            found.clear()
            for node in site.nodes:
                state = ask(node, f"logs/{log}")
                found.add((state["log_start_offset"], state["high_watermark"]))
            return len(found) == 1

        wait_until(agree, what=f"the same bounds of log {log} at all nodes")
        return tuple(map(self.offsets[site].compared, found.pop()))

    def _stored_at(self, site, log):
        return [row["offset"] for row in answers.records(site.nodes[0], self.offsets[site], log, "earliest")["rows"]]

    def _is_empty(self, site, log):
        """A request that a deletion interrupts gets an error, which counts as a row."""
        return not answers.records(site.nodes[0], self.offsets[site], log, "earliest")["rows"]

    def _note(self, step):
        """Wait until each node knows of a step, and note what the logs now hold."""
        self.steps.append(step)
        for log in LOGS:
            for site in self.sites:
                self.bounds[site, log] = self._agreed_bounds(site, log)
                self.edges[log].update(self.bounds[site, log])
            self.stored[log], moving = (self._stored_at(site, log) for site in self.sites)
            assert moving == self.stored[log], "\n".join([f"log {log} has other messages", *self.steps])

    def begin(self):
        single, moving = self.sites
        if self.has_past:
            gaps, self.times_ms = store_past(single.nodes[0].data, LOGS, self.rng)
            shutil.copytree(single.nodes[0].data, moving.nodes[0].data)
            for log, found in gaps.items():
                self.edges[log].update(offset for gap in found for offset in gap[:2])
                self.unmoved_gaps[log] = [
                    gap for gap in found if gap.reason == CORRUPTION or isinstance(gap, UnusedOffsets)
                ]
                self.steps.append(f"{log} has the gaps {[(type(gap).__name__, *gap[:3]) for gap in found]}")
            moving.migrate()
        else:
            moving.start()
        single.start()
        for site in self.sites:
            for log in LOGS:
                answers.begin_session(site.nodes[0], log)
        self._note("moved to a cluster" if self.has_past else "began as a cluster")

    def publish(self, log=None):
        """Publish a burst at any node, and return the last payload."""
        log, rng = log or self.rng.choice(LOGS), self.rng
        padding = {"pad": "x" * 70_000} if rng.random() < 0.3 else {}  # fills a segment, which a trim can then delete
        number, node_number = rng.randint(1, 5), rng.randrange(2)
        self.times_ms.append(max([int(time.time() * 1000), *(time_ms + 5 for time_ms in self.times_ms[-1:])]))
        burst = [
            (f"{log}/{rng.randrange(2)}", reading(rng, self.times_ms[-1] + index, **({} if index else padding)))
            for index in range(number)
        ]
        for site in self.sites:
            with RawClient.connected(site.nodes[node_number % len(site.nodes)].port, "") as client:
                for topic, payload in burst:
                    client.publish(topic, payload)
        self._note(f"published {number} messages to {log}")
        return burst[-1][1]

    def trim(self):
        """Trim a log where both engines can: one deletes whole segments, and the other whole stream messages."""
        log = self.rng.choice(LOGS)
        start, end = self.bounds[self.sites[0], log]
        kept = [edge for edge in sorted(self.edges[log]) if start < edge < end]
        first = int(self.rng.random() * len(kept))
        for before in kept[first:] + kept[:first]:
            if all(self._start_after_trim(site, log, before) == before for site in self.sites):
                for site in self.sites:
                    site.run("retention", "trim", log, "--before", self.offsets[site].of_site(before), "--apply")
                self._note(f"trimmed {log} before {before}")
                return

    def _start_after_trim(self, site, log, before):
        offsets = self.offsets[site]
        planned = ask(site.nodes[0], f"retention?log={log}&before={offsets.of_site(before)}")
        return offsets.compared(planned[0]["to_offset"]) if planned else None

    def expire(self):
        """Let retention by age delete all messages of a log."""
        log = self.rng.choice(LOGS)
        self._reload(log, "1s", "--allow-trim")
        for site in self.sites:
            wait_until(lambda site=site: self._is_empty(site, log), every=0.2)
        self.reload(log)
        self.steps[-1] = f"all messages of {log} expired"
        for site in self.sites:
            if not site.is_cluster:
                self._wait_for_checkpoint(site.nodes[0], log)

    def _wait_for_checkpoint(self, node, log):
        """Wait until commands that read the data directory see the log's start, which expiry moves in memory first."""
        start = ask(node, f"logs/{log}")["log_start_offset"]
        # Only a write starts the timer for a checkpoint. A new session is a write that changes no log.
        with RawClient5.connected(node.port, f"writer-{len(self.steps)}", session_expiry_interval=86_400) as client:
            client.leave()
        wait_until(
            lambda: look_at(node.data).logs[log].state.log_start >= start,
            every=0.1,
            what=f"a checkpoint with the start of log {log}",
        )

    def reload(self, log=None):
        log = log or self.rng.choice(LOGS)
        self._days += 1
        self._reload(log, f"{self._days}d")
        self._note(f"reloaded the entry of {log}")

    def _reload(self, log, retention, *options):
        self._entries[log]["retention"] = retention
        node_number = self.rng.randrange(2)
        for site in self.sites:
            site.edit(self._topics)
            ran = site.nodes[node_number % len(site.nodes)].run("reload", *options)
            assert ran.code == 0, ran.err
        for node in (node for site in self.sites for node in site.nodes):
            wait_until(lambda node=node: ask(node, f"logs/{log}")["retention"] == retention, every=0.05)

    def restore(self, after_backup):
        """Restore both sites from their backups. What `after_backup` publishes is lost."""
        backups = [site.back_up() for site in self.sites]
        self.steps.append("made a backup")
        after_backup()
        for site, backup in zip(self.sites, backups, strict=True):
            site.restore(backup)
            self.offsets[site].floor = ask(site.nodes[0], "logs/meter")["high_watermark"]
        self._note("restored the backup")

    def move(self):
        moving = self.sites[1]
        moving.migrate()
        self._note("moved to a cluster" if moving.is_cluster else "moved to a data directory")
