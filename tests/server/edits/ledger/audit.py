"""Compare what the HTTP API shows with the ledger."""

from urllib.parse import quote

from tests.server.edits.ledger.book import LIMIT_KEYS
from tests.server.edits.ledger.layout import BUILT_IN_RETENTION_S, EDITED_LEVELS, LOW_BYTES, seconds_of
from tests.server.edits.ledger.site import expect
from tests.server.edits.ledger.targets import numbers_in


class Audit:
    def __init__(self, site, book, traffic, targets):
        self._site = site
        self._book = book
        self._traffic = traffic
        self._targets = targets
        self._last_limits = {}  # by log, as reported while it had an entry
        self._decoded_end = 0

    def _records(self, log, start="earliest"):
        answer = self._site.first.answer(f"logs/{log}/records?from={start}")
        expect(answer.status in (200, 404), f"the log {log} can't be read", answer.body)
        return answer.lines() if answer.status == 200 else []

    def stored_in(self, logs):
        """Return the numbers of the messages in some logs, and note the broker's time of each."""
        found = set()
        for log in logs:
            for record in self._records(log):
                for number in numbers_in(record["payload"][:60]):
                    self._book.messages[number].time_ms = record["timestamp"]
                    found.add(number)
        return found

    def readings(self):
        topic_filter = quote("meter/+")
        return {point["value"] for point in self._site.first.get(f"history?topic={topic_filter}&field=n&points=all")}

    def note_arrivals(self):
        for role, number in self._targets.new_arrivals():
            self._book.note_arrival(role, number)
        for record in self._records("decoded1", self._decoded_end):
            self._decoded_end = record["offset"] + 1
            self._book.note_arrival("unpack", *numbers_in(record["payload"]))

    def wait_for_retention(self):
        """Wait until retention has worked, which shows in a log that overflows. This also tests a new message."""
        start = self._site.first.get("logs/canary1")["log_end_offset"]
        self._traffic.overflow_canary()

        def has_first_message():
            return self._site.first.get("logs/canary1")["log_start_offset"] <= start

        self._site.wait_until_gone(has_first_message, "effect: retention doesn't run")

    def check_stored(self):
        """Let retention work, and check that every claimed message and reading is still there."""
        book = self._book
        self.wait_for_retention()
        book.apply_limits(self._site.now_ms())
        found = self.stored_in(sorted({book.messages[number].log for number in book.stored}))
        readings = self.readings()
        book.apply_limits(self._site.now_ms())
        expect(book.stored <= found, "stored: messages are deleted", book.describe(book.stored - found))
        expect(book.readings <= readings, "stored: readings are deleted", book.describe(book.readings - readings))
        self.note_arrivals()
        self._site.wait_until_gone(self._changed_unnamed_logs, "unnamed: a log without an entry has other limits")

    def limits_of(self, node, log):
        """Return a log's `retention` in seconds and its `retention_bytes`, as they are in force."""
        answer = node.answer(f"logs/{log}")
        if answer.status != 200:
            return None
        state = answer.json()
        return state["retention_ms"] and state["retention_ms"] // 1000, state["retention_bytes"]

    def _changed_unnamed_logs(self):
        node = self._site.first
        named = {entry["log"] for entry in node.get("config")["effective"]["topics"]}
        used = {message.log for message in self._book.messages.values()}
        for log in (log for log in named if log.startswith(EDITED_LEVELS)):
            self._last_limits[log] = self.limits_of(node, log)
        now = {log: self.limits_of(node, log) for log in (self._last_limits.keys() & used) - named}
        changed = [log for log in now if now[log] not in (None, self._last_limits[log])]
        # An empty log gets no more messages without an entry, so its limits don't matter.
        return {log: (self._last_limits[log], now[log]) for log in changed if self._records(log)}

    def check_held(self, layout):
        """Check that no limit is in force that would delete claimed messages, even if it hasn't done so yet."""
        self._book.apply_limits(self._site.now_ms())
        for log, entry in layout.edited_logs.items():
            for node in self._site.nodes if entry.keys() & LIMIT_KEYS[:2] else ():
                in_force = dict(zip(LIMIT_KEYS, self.limits_of(node, log) or (), strict=False))
                for key, value in in_force.items():
                    is_applied = key in entry and value == _limits_in(entry)[LIMIT_KEYS.index(key)]
                    # A longer time deletes only copies, and the API doesn't show whether it is a written one.
                    if is_applied and (key != "retention" or value < BUILT_IN_RETENTION_S):
                        doomed = self._book.doomed(log, entry, key, self._site.now_ms())
                        expect(not doomed, f"stored: `{key}` of {log} applies without consent", entry)

    def holds_entries(self, node):
        """Return whether a node reports that its cluster keeps other topic entries than those of its file."""
        return any("differ from those of the cluster" in one["text"] for one in node.get("status")["attention"])

    def reports_orphans(self):
        problems = self._site.first.get("status")["attention"]
        return any(one["kind"] == "mailbox" and "No mailbox for" in one["text"] for one in problems)

    def differences_from(self, layout):
        """Return what isn't in force of a layout, on any node."""
        found = []
        groups = {reader.full_name for reader in layout.readers.values() if reader.kind == "group"}
        forwarders = {reader.name for reader in layout.readers.values() if reader.kind != "group"}
        forwarders |= {layout.idle_sink} - {None}
        for node in self._site.nodes:
            effective = node.get("config")["effective"]
            entries = {entry["log"]: entry for entry in effective["topics"]}
            pairs = {
                "groups": ({one["group"] for one in node.get("groups") if one["named"]}, groups),
                "bridges and sinks": ({one["bridge"] for one in node.started_forwarders()}, forwarders),
                "logs": (entries.keys() - {"other"}, layout.logs.keys()),
                "mailbox": (any(entry.get("mailbox") for entry in entries.values()), layout.has_mailbox),
                "max_bytes": (effective["storage"]["max_bytes"] != "unlimited", bool(layout.max_bytes)),
                **{log: (self.limits_of(node, log), _limits_in(entry)) for log, entry in layout.edited_logs.items()},
            }
            found += [
                f"{node.name}: {key}: {now}, not {wanted}" for key, (now, wanted) in pairs.items() if now != wanted
            ]
        return found


def _limits_in(entry):
    default_s = None if "cleanup" in entry else BUILT_IN_RETENTION_S
    return seconds_of(entry, "retention") or default_s, LOW_BYTES if "retention_bytes" in entry else None
