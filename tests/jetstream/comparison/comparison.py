"""Ask both sites of a `History` the same questions, and note each node's answers that differ from the single broker's.

`_allowed` has the only differences that pass. Each is in the limits of docs/cluster.md.
"""

from bisect import bisect_left
from http import HTTPStatus

from highway.foundations.ranges import subtract
from highway.storage.gaps import Gap, add_gap, find_gap
from tests.jetstream.comparison import answers
from tests.jetstream.comparison.history import LOGS


class Comparison:
    def __init__(self, history):
        self.count = 0
        self.differences = []
        self._history = history
        self._rng = history.rng
        self._next_exports = {(site, log): 0 for site in history.sites for log in LOGS}
        self._session_ends = {log: history.end_of(log) for log in LOGS}  # the sessions have all earlier messages

    def _check(self, question, expected, found):
        self.count += 1
        different = [key for key in expected | found if expected.get(key) != found.get(key)]
        if different:
            lines = [f"{question}, after step {len(self._history.steps)}:"]
            for key in different:
                lines += [f"  {key} at the single broker: {expected.get(key)}", f"  {key} here: {found.get(key)}"]
            self.differences.append("\n".join(line[:1000] for line in lines))

    def _ask_all(self, log, question, *arguments):
        single, moving = self._history.sites
        offsets = self._history.offsets
        expected = question(single.nodes[0], offsets[single], *arguments)
        for number, node in enumerate(moving.nodes, 1):
            found = question(node, offsets[moving], *arguments)
            allowed = [self._allowed(log, question, arguments, answer) for answer in (expected, found)]
            self._check(f"{question.__name__}{arguments} at node {number}", *allowed)

    def _allowed(self, log, question, arguments, answer):
        """Return an answer without the details in which a cluster may differ."""
        answer, unmoved = dict(answer), self._history.unmoved_gaps[log]
        if "until_offset" in answer:
            # A time selects rows by their own timestamps, but offsets by commit times, which two sites don't share.
            is_period = any(str(argument).startswith("@") for argument in arguments)
            is_reversed = bool(arguments) and str(arguments[-1]).startswith("-") and not answer["records"]
            for key in "from_offset", "until_offset":
                answer[key] = None if is_period or is_reversed else self._messages_below(log, answer[key])
        if "notices" in answer:
            answer["notices"] = _joined(answer["notices"], without=unmoved)
        if question is answers.fetch and answer["status"] != HTTPStatus.OK and find_gap(unmoved, arguments[1]):
            answer["body"] = None
        return answer

    def _messages_below(self, log, offset):
        """Return what an offset means to a reader. All offsets between the same two messages mean the same."""
        return bisect_left(self._history.stored[log], offset)

    def _offset(self, log):
        return max(0, self._rng.choice(sorted(self._history.edges[log])) + self._rng.choice([-1, 0, 0, 1]))

    def _range(self, log):
        """Return --from and --until."""
        rng = self._rng
        times = [f"@{time_ms}" for time_ms in self._history.times_ms] or ["latest"]
        start = rng.choice([*[self._offset(log)] * 5, "earliest", "latest", f"-{rng.randint(1, 9)}", rng.choice(times)])
        until = rng.choice(
            [*[None] * 4, self._offset(log), self._offset(log), f"-{rng.randint(1, 9)}", rng.choice(times)]
        )
        return start, until

    def compare(self):
        rng = self._rng
        for log in LOGS:
            end = self._history.end_of(log)
            for offset in sorted({max(0, edge + step) for edge in self._history.edges[log] for step in (-1, 0)}):
                self._ask_all(log, answers.fetch, log, offset)
            for start in 0, "earliest", self._offset(log), f"-{rng.randint(1, 9)}":
                self._ask_all(log, answers.records, log, start)
                self._ask_all(log, answers.replay, log, start, end)
            self._ask_all(log, answers.chart, f"{log}/{rng.randrange(2)}")
            source = rng.choice([log, log, log, f"{log}/0"])
            self._ask_all(log, answers.export, rng.choice(["csv", "jsonl"]), source, *self._range(log))
        log = rng.choice(LOGS)
        self._ask_all(log, answers.query, log, rng.choice(["#", f"{log}/1"]), *self._range(log))
        self._ask_all(log, answers.read_errors)
        self.export_new_messages()

    def export_new_messages(self):
        """Run a nightly job, which continues at the offset that its last run has named."""
        log, node_number, found = self._rng.choice(LOGS), self._rng.randrange(2), []
        starts = [self._next_exports[site, log] for site in self._history.sites]
        for site, start in zip(self._history.sites, starts, strict=True):
            node = site.nodes[node_number % len(site.nodes)]
            found.append(answers.export(node, self._history.offsets[site], "csv", log, start))
            self._next_exports[site, log] = found[-1]["until_offset"]
        allowed = [self._allowed(log, answers.export, (), answer) for answer in found]
        self._check(f"the nightly export of {log} from {starts[1]}", *allowed)

    def wake_session(self):
        log, node_number, found = self._rng.choice(LOGS), self._rng.randrange(2), []
        last_payload = self._history.publish(log)
        known = self._session_ends[log]
        for site in self._history.sites:
            node = site.nodes[node_number % len(site.nodes)]
            answer = answers.wake(node, self._history.offsets[site], log, last_payload)
            # After a restore, or at another node, a session may get a message or a notice again.
            rows = [row for row in answer["rows"] if row[0] >= known]
            notices = _joined(answer["notices"], without=[(0, known), *self._history.unmoved_gaps[log]])
            found.append({"rows": rows, "notices": notices})
        self._session_ends[log] = self._history.end_of(log)
        self._check(f"the session of {log}", *found)

    def report(self):
        steps = [f"{number}. {step}" for number, step in enumerate(self._history.steps, 1)]
        return "\n".join(
            [f"{len(self.differences)} of {self.count} comparisons differ", *steps, *self.differences[:10]]
        )


def _joined(notices, without):
    """Return gap notices without some offsets. Adjacent notices with the same reason become one."""
    gaps = []
    for start, end, reason in notices:
        for part in subtract([(start, end)], without):
            gaps = add_gap(gaps, Gap(*part, reason, 0))
    return [gap[:3] for gap in gaps]
