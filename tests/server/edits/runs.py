"""Seeded edits to the files of a real broker. After each reload, a second broker starts on the same files.

That broker is the oracle, so there is no model. A failure names its rule:

    same      Both brokers answer all probes alike, except for what the reload has listed as needing a restart.
    refused   A refused reload changes no answer, and ends no connection.
    agree     `config check`, `config diff`, `reload` and a start give the same verdict, and a reload's advice is true.
    held      An open connection ends if its login was revoked. Otherwise it has the permissions of a new one.
    settled   A failure doesn't outlast its cause, and `reload.watch` loads whatever `reload` would load.
    start     A failed start leaves `last-good.yaml` and `LAST_RUN` alone.
    comments  A drop-in with only comments counts as absent.
    door      No broken link, unreadable file or missing file admits a client that the last valid configuration refused.
    diff      After a reload, `config diff` lists only keys that need a restart.
    listed    A reload that lists no change changes no answer.
    last good A start from `last-good.yaml` gives the same answers, except that a hidden secret admits nobody.

"Edits and reloads" in highway/server/README.md lists what is excluded.
"""

import logging
import random
import socket
import tempfile
import traceback
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

from highway.cli.console.exits import Exit
from highway.config.access import HIDDEN
from highway.config.files.units import is_loopback
from highway.config.last_run import LAST_GOOD, LAST_RUN
from highway.config.tls.certificates import certificate_end
from highway.tasks import Tasks
from tests.harness import raw_client
from tests.harness.broker_process import wait_until
from tests.server.edits.folder import NAMED_FILES, Folder
from tests.server.edits.place import Place, Receivers, keys
from tests.server.edits.probes import ALICE, Probe, differences, doors_of
from tests.server.edits.sections import NETWORK, PORTS, WATCH

ROUNDS = 8
CLUSTER_ROUNDS = 4  # each fresh node needs a new NATS server
_CLUSTER = {"engine": "jetstream", "servers": ["${NATS}"], "monitors": ["${MONITOR}"], "replicas": 1}
_SHORTER_WAITS = {
    "highway.server.access.authenticator.FAILURE_DELAY_S": 0,
    "highway.server.reloader.UNDO_CHECK_S": 0.02,
    "highway.sinks.database.TICK_S": 0.02,
}
_CERTIFICATE_ENDS = {}


def _cached_certificate_end(tls):
    """Verify each usable certificate only once. These handshakes would take a quarter of the test's time."""
    try:
        content = Path(tls.certfile).read_bytes()
    except OSError:
        return certificate_end(tls)
    if content not in _CERTIFICATE_ENDS:
        _CERTIFICATE_ENDS[content] = certificate_end(tls)
    return _CERTIFICATE_ENDS[content]


def expect(is_right, rule, *details):
    if not is_right:
        raise AssertionError("\n    ".join(map(str, (rule, *details))))


@contextmanager
def site(rng, *, watch="0s", is_cluster=False):
    """Yield a folder, the place of the broker that reloads, and that of the fresh brokers."""
    with ExitStack() as stack:
        for name, seconds in _SHORTER_WAITS.items():
            stack.enter_context(patch(name, seconds))
        for module in ("highway.config.tls.certificates", "highway.server.network.listeners"):
            stack.enter_context(patch(f"{module}.certificate_end", _cached_certificate_end))
        stack.enter_context(patch("highway.config.schema.is_loopback", lambda one: one != NETWORK and is_loopback(one)))
        logging.disable()
        stack.callback(logging.disable, logging.NOTSET)
        stack.callback(raw_client.close_all)
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="edits-")))
        folder = Folder(root / "etc", rng, keys(), watch=watch, storage=_CLUSTER if is_cluster else {})
        receivers = stack.enter_context(Receivers())
        places = [Place(name, folder, receivers, is_cluster=is_cluster) for name in ("live", "fresh")]
        for place in places:
            stack.callback(place.close)
        yield folder, *places


def failure_of(seed):
    """Run a seed. Return the broken rule and the steps that led there, or "" if the seed passes."""
    rng, trace, failed_tasks = random.Random(seed), [], []
    is_cluster = seed % 7 == 6
    try:
        with (
            patch.object(Tasks, "report", lambda _, name, error, **_options: failed_tasks.append((name, error))),
            site(rng, watch=WATCH if seed % 2 else "0s", is_cluster=is_cluster) as (folder, live, fresh),
            Run(rng, folder, live, fresh, trace, is_cluster=is_cluster) as run,
        ):
            for _ in range(CLUSTER_ROUNDS if is_cluster else ROUNDS):
                run.round()
        expect(not failed_tasks, "a background task has failed", *failed_tasks)
    except AssertionError as error:
        return "\n  ".join([str(error), *trace])
    except Exception:  # noqa: BLE001  the report has the traceback
        return "\n  ".join([traceback.format_exc(), *trace])
    return ""


class Run(ExitStack):
    """The rounds of one seed."""

    def __init__(self, rng, folder, live, fresh, trace, *, is_cluster):
        super().__init__()
        self._rng = rng
        self._folder = folder
        self._live = live
        self._fresh = fresh
        self._trace = trace
        self._is_cluster = is_cluster
        self._taken = {}  # the sockets of another program, by slot
        self._is_failing = False
        error = live.start_afresh()
        expect(not error, "the first configuration doesn't start", error)
        self._last = Probe(live)  # the answers after the last round, with connections that are still open

    def round(self):
        if not self._is_failing and self._rng.random() < 0.25:
            self._damage_a_file()
        self._edit(is_watched=self._last.effective["reload"]["watch"] == WATCH)
        is_valid, is_applied, waiting = self._load()
        # A starting node keeps the cluster's topic entries if its own would need --allow-trim.
        may_restart = is_valid and (is_applied or not self._is_cluster)
        if may_restart and self._rng.random() < (0.5 if waiting or not is_applied else 0.1):
            if is_applied and self._rng.random() < 0.6:
                self._start_from_last_good()
            self._restart()

    def _load(self):
        """Reload the files, and check the result. Return whether they are valid and applied, and the waiting keys."""
        watch = self._last.effective["reload"]["watch"]
        is_valid = self._check_and_start()
        if is_valid and watch == WATCH:
            self._wait_for_watch()
        elif is_valid and self._is_failing and watch == "0s":
            self._wait_for_undo()
        is_applied, may_end, is_silent = self._reload(is_valid=is_valid, is_watched=watch == WATCH)
        if not is_applied:
            self._expect_no_change()
            return is_valid, False, []
        pending = [change for change in self._live.plan()["changes"] if not change["needs_restart"]]
        expect(not pending, "diff: a change is still listed after its reload", *pending)
        before = self._last.answers
        waiting = self._compare_with_fresh(may_end)
        if is_silent:
            found = differences(before, self._last.answers, self._taken)
            expect(not found, "listed: the reload lists nothing, but (before, after) differ", *found.items())
        return True, True, waiting

    def _damage_a_file(self):
        """Let a file be unavailable, and then return. The files must be valid."""
        if not self._fresh.is_running:
            self._check_and_start()
        of_reload = self._last.answers
        of_start = self._fresh_answers()
        with self._folder.damaged() as (name, what):
            self._trace.append(f"{name} becomes {what}")
            is_valid, _, _ = self._load()
            self._expect_no_new_door("door: a reload admits more", of_reload, self._last.answers)
            if is_valid:
                self._expect_no_new_door("door: a start admits more", of_start, self._fresh_answers())
            is_emergency = name not in NAMED_FILES and self._rng.random() < 0.5
            if is_emergency:
                self._start_from_last_good()
        self._trace.append(f"{name} returns")
        if is_emergency:
            expect(self._check_and_start(), "agree: the files that have returned are invalid")
            self._restart()
        else:
            self._load()

    def _fresh_answers(self, skipped=()):
        probe = Probe(self._fresh, skipped)
        probe.close()
        return probe.answers

    def _expect_no_new_door(self, rule, before, after):
        opened = doors_of(after, self._taken) - doors_of(before)
        expect(not opened, rule, *opened)

    def _start_from_last_good(self):
        """Replace the live broker with one that runs on its copy. A restart has to follow."""
        self._trace.append(f"start from {LAST_GOOD}")
        before = self._last.answers
        # A section that waits for its removal is still in the copy, but its files may have been deleted or renewed.
        has_old_files = any(
            key.startswith("http") or key.endswith(".tls") for key in self._live.status()["needs_restart"]
        )
        auth = self._last.effective["auth"]
        self._last.close()
        self._live.stop()
        if error := self._live.start(self._live.data / LAST_GOOD):
            expect(has_old_files and any(name in error for name in NAMED_FILES), "last good: it doesn't start", error)
            return
        self._last = Probe(self._live, self._taken)
        if has_old_files:
            return
        self._expect_no_new_door("door: last-good.yaml admits more", before, self._last.answers)
        found = differences(before, self._last.answers, self._taken)
        if HIDDEN in str(auth["plugins"]):
            found = {key: answers for key, answers in found.items() if key[1] != "secret"}
        expect(not found, "last good: (before, after) differ", *found.items())

    def _edit(self, *, is_watched):
        # A reload that failed for a busy port isn't repeated until the files change, so only an operator sees it freed.
        if not is_watched and self._rng.random() < 0.2:
            slot = self._rng.choice(PORTS)
            if slot in self._taken:
                self._trace.append(f"free {slot}")
                self._taken.pop(slot).close()
            elif (slot, "kind") not in self._last.answers:
                self._take(slot)
        for _ in range(1 if is_watched else self._rng.choice([1, 1, 2])):
            self._trace.append(self._folder.edit(is_failing=self._is_failing, is_watched=is_watched))
        if not self._is_failing and self._rng.random() < 0.25:
            self._trace.append(f"delete unused files: {self._folder.tidy_up()}")

    def _take(self, slot):
        self._trace.append(f"another program takes {slot}")
        self._taken[slot] = self.enter_context(socket.create_server(("127.0.0.1", self._live.addresses[slot])))

    def _check_and_start(self):
        """Return whether the files are valid. If so, the fresh broker runs on them."""
        checked = self._live.check()
        error = self._fresh.start_afresh()
        expect(bool(checked.code) == bool(error), "agree: check and start differ", checked.err, error)
        blamed = [file for file in self._folder.commented_out() if f"{file}:" in checked.err]
        expect(not blamed, "comments: a drop-in with only comments is an error", checked.err)
        return not error

    def _has_nothing_to_apply(self):
        return all(change["needs_restart"] for change in self._live.plan()["changes"])

    def _wait_for_watch(self):
        if self._taken or "refuses" in self._live.command("config", "diff").err:
            return
        what = "settled: that reload.watch loads the edit"
        wait_until(lambda: self._has_nothing_to_apply() and not self._live.status()["reload_error"], what=what)

    def _wait_for_undo(self):
        status = self._live.status()
        plan = self._live.plan()
        if all(change["key"] in status["needs_restart"] for change in plan["changes"]) and not self._taken:
            wait_until(lambda: not self._live.status()["reload_error"], what="settled: that an undo ends the failure")

    def _reload(self, *, is_valid, is_watched):
        """Return whether the reload was applied, whether it may end connections, and whether it lists no change."""
        diff = self._live.command("config", "diff")
        reload = self._live.command("reload")
        if "--allow-trim" in reload.err:
            expect(reload.code == Exit.REFUSED, "agree: the exit code of a loss", reload)
            expect("--allow-trim" in diff.err, "agree: diff doesn't ask for --allow-trim", diff, reload)
            self._trace.append("  reload --allow-trim")
            reload = self._live.command("reload", "--allow-trim")
        elif not reload.code:
            expect("refuses" not in diff.err, "agree: diff announces a refusal that doesn't come", diff)
        self._trace.append(f"  reload: {reload.code} {reload.err.strip().splitlines()[:1]}")
        self._is_failing = bool(reload.code)
        if not is_valid:
            expect(diff.code == reload.code == Exit.USAGE, "agree: diff or reload accepts invalid files", diff, reload)
        elif reload.code:
            self._check_refusal(diff, reload)
        else:
            expect(not diff.code, "agree: diff refuses valid files", diff)
            expect(is_watched or diff.out == reload.out, "agree: diff and reload list other changes", diff, reload)
        may_end = is_watched or b"listeners" in reload.out or b"password" in reload.out
        return not reload.code, may_end, not is_watched and "nothing has changed" in reload.out.decode() + reload.err

    def _check_refusal(self, diff, reload):
        is_busy = any(f":{self._live.addresses[slot]} " in reload.err for slot in self._taken)
        expect(is_busy or "restart" in reload.err, "agree: reload refuses files that start", reload.err)
        expect(is_busy or "restart the broker" in diff.err, "agree: diff doesn't announce the refusal", diff, reload)
        is_exposed = "any client on the network" in reload.err
        expect(
            reload.code == (Exit.REFUSED if is_exposed else Exit.FAILURE), "agree: the exit code of a refusal", reload
        )

    def _expect_no_change(self):
        before, held = self._last.answers, self._last.close()
        self._last = Probe(self._live, self._taken)
        found = differences(before, self._last.answers, self._taken)
        expect(not found, "refused: something has changed (before, after)", *found.items())
        self._check_held(held, before, exempt=(), may_end=False)

    def _compare_with_fresh(self, may_end):
        """Return the keys that wait for a restart."""
        before, held = self._last.answers, self._last.close()
        self._last = Probe(self._live, self._taken)
        waiting = self._live.status()["needs_restart"]
        exempt = {*self._taken, *self._subjects_of(waiting)}
        self._expect_like_fresh("same: (reloaded, fresh) differ", exempt)
        self._check_held(held, before, exempt, may_end=may_end)
        return waiting

    def _expect_like_fresh(self, rule, exempt):
        found = differences(self._last.answers, self._fresh_answers(exempt), exempt)
        expect(not found, rule, *found.items())

    def _subjects_of(self, waiting):
        """Yield the subjects of the keys that wait for a restart: for a listener, its old and its new address."""
        for key in waiting:
            section, *rest = key.split(".")
            yield section
            for place in (self._live, self._fresh) if section in ("http", "listeners") else ():
                settings = place.effective().get(section)
                if settings := settings if section == "http" else settings[rest[0]]:
                    yield place.slot_of(settings)

    def _check_held(self, held, before, exempt, *, may_end):
        now = self._last.answers
        # `use_username_as_clientid` refuses anonymous clients, but applies only to new connections.
        listeners = self._last.effective["listeners"].values()
        by_name = {self._live.slot_of(one) for one in listeners if one["use_username_as_clientid"]}
        for (slot, login), permissions in held.items():
            of_new = now.get((slot, "permissions", login))
            if permissions is None:
                has_changed = before[slot, "login", login] != now.get((slot, "login", login))
                expect(may_end or has_changed, "held: a connection ends without a reason", slot, login)
            elif of_new is not None:
                expect(permissions == of_new, "held: other permissions than a new connection", slot, login)
            elif slot not in exempt and slot not in by_name:
                # A changed password ends no connection.
                is_still_known = login in ALICE and any((slot, "permissions", one) in now for one in ALICE)
                expect(is_still_known, "held: a connection outlasts its login", slot, login)

    def _restart(self):
        self._trace.append("restart")
        self._last.close()
        self._live.stop()
        http = self._fresh.effective().get("http")
        if http and (slot := self._fresh.slot_of(http)) not in self._taken:
            self._take(slot)
        records = self._records()
        if error := self._live.start():
            expect(self._taken, "agree: a restart fails", error)
            expect(self._records() == records, "start: a failed start is recorded as good", error)
            self._trace.append("free all ports, and start again")
            while self._taken:
                self._taken.popitem()[1].close()
            error = self._live.start()
            expect(not error, "agree: a restart fails", error)
        self._is_failing = False
        self._last = Probe(self._live, self._taken)
        self._expect_like_fresh("same: (restarted, fresh) differ", self._taken)

    def _records(self):
        return [(self._live.data / name).read_text() for name in (LAST_GOOD, LAST_RUN)]
