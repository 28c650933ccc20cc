"""The edits that an operator makes to a `Layout`. Each returns its description, or None if it doesn't apply."""

import itertools
from copy import deepcopy

from tests.server.edits.ledger.layout import (
    EDITED_LEVELS,
    JOB_FILTERS,
    LOW_MAX_BYTES,
    LOW_SIZE,
    MAILBOX,
    PLANT_FILTERS,
    SINK_KINDS,
)


class Editor:
    def __init__(self, rng, first, *, is_cluster, has_bulk):
        self._rng = rng
        self._first = self._before = deepcopy(first)
        self._is_cluster = is_cluster
        self._has_bulk = has_bulk  # whether the logs exceed the lowest `storage.max_bytes`
        self._numbers = itertools.count(2)
        self._unused_kinds = [kind for kind in ("http", "influxdb") if kind not in first.readers]

    def edit(self, layout):
        """Make up to three edits, and return their descriptions."""
        done = []
        edits, weights = zip(*EDITS.items(), strict=True)
        count = self._rng.choice((1, 1, 2, 3))
        before = self._before = deepcopy(layout)
        while len(done) < count or layout == before:
            (edit,) = self._rng.choices(edits, weights)
            if text := edit(self, layout):
                done.append(text)
        return done

    def edit_harmlessly(self, layout):
        layout.limits["max_inflight"] = 100 + next(self._numbers)
        if self._rng.random() < 0.5:
            return f"limits: {layout.limits}"
        level = f"extra{next(self._numbers)}"
        layout.entries[level] = {"log": level}
        return f"limits: {layout.limits}, and the new entry {level}"

    def _entry(self, layout, levels=EDITED_LEVELS):
        return layout.entries.get(self._rng.choice(levels))

    def _set(self, entry, key, *values):
        if entry is None:
            return None
        entry[key] = self._rng.choice(values)
        return f"{entry['log']}: {key}: {entry[key]}"

    def _role(self, readers, *, is_group):
        roles = [role for role, reader in readers.items() if (reader.kind == "group") == is_group]
        return self._rng.choice(roles) if roles else None

    def lower_retention(self, layout):
        return self._set(self._entry(layout), "retention", *(["1s"] if self._is_cluster else ["3m", "1h", "36h"]))

    def write_retention(self, layout):
        """Even a longer time ends flood protection's copies of the messages that the built-in retention deleted."""
        return self._set(self._entry(layout), "retention", "7d", "30d")

    def lower_retention_bytes(self, layout):
        return self._set(self._entry(layout), "retention_bytes", LOW_SIZE)

    def lower_history(self, layout):
        return self._set(layout.entries.get("meter"), "history", *(["1s"] if self._is_cluster else ["3m", "1d"]))

    def lower_max_bytes(self, layout):
        if not self._has_bulk or layout.max_bytes:
            return None
        layout.max_bytes = LOW_MAX_BYTES
        return f"storage.max_bytes: {LOW_MAX_BYTES}"

    def compact(self, layout):
        return None if self._is_cluster else self._set(self._entry(layout, ("plant", "jobs")), "cleanup", "compact")

    def rename_log(self, layout):
        level = self._rng.choice((*EDITED_LEVELS, "commands"))
        return self._set(layout.entries.get(level), "log", f"{level}{next(self._numbers)}")

    def remove_entry(self, layout):
        entry = layout.entries.pop(self._rng.choice(EDITED_LEVELS), None)
        return entry and f"remove the entry of {entry['log']}"

    def add_entry_again(self, layout):
        level = next((level for level in EDITED_LEVELS if level not in layout.entries), None)
        if level is None:
            return None
        layout.entries[level] = dict(self._first.entries[level])
        return f"add the entry of {level}1 again"

    def _replace(self, layout, role, **keys):
        before = layout.readers[role]
        layout.readers[role] = before._replace(**keys)
        return f"{before.full_name} becomes {layout.readers[role].full_name}"

    def rename_forwarder(self, layout):
        role = self._role(layout.readers, is_group=False)
        if role not in self._before.readers:
            return None  # one that this edit adds again would be a new name, which has no position
        return self._replace(layout, role, name=f"{role}{next(self._numbers)}")

    def widen_or_narrow_forwarder(self, layout):
        role = self._role(layout.readers, is_group=False)
        if role not in self._before.readers:
            return None
        (other,) = set(PLANT_FILTERS) - {layout.readers[role].topic_filter}
        layout.readers[role] = layout.readers[role]._replace(topic_filter=other)
        return f"{layout.readers[role].name} sends {other}"

    def rename_group(self, layout):
        role = self._role(layout.readers, is_group=True)
        return role and self._replace(layout, role, name=f"{role}{next(self._numbers)}")

    def widen_or_narrow_group(self, layout):
        role = self._role(layout.readers, is_group=True)
        if role is None:
            return None
        others = [one for one in JOB_FILTERS if one != layout.readers[role].topic_filter]
        return self._replace(layout, role, topic_filter=self._rng.choice(others))

    def remove_reader(self, layout):
        role = self._role(layout.readers, is_group=self._rng.random() < 0.4)
        return role and f"remove {layout.readers.pop(role).full_name}"

    def replace_sink(self, layout):
        """Remove a sink, and add one with the same topics for a target that the site has never had."""
        old = next((role for role in self._before.readers if role in SINK_KINDS and role in layout.readers), None)
        if old is None or not self._unused_kinds:
            return None
        kind, removed = self._unused_kinds.pop(), layout.readers.pop(old)
        layout.readers[kind] = removed._replace(kind=kind, name=f"{kind}{next(self._numbers)}")
        return f"replace {removed.name} by {layout.readers[kind].name}"

    def remove_or_rename_idle_sink(self, layout):
        is_removed = layout.idle_sink and self._rng.random() < 0.6
        layout.idle_sink = None if is_removed else f"idle{next(self._numbers)}"
        return f"the idle sink becomes {layout.idle_sink}"

    def add_reader_again(self, layout):
        role = next((role for role in self._first.readers if role not in layout.readers), None)
        if role is None:
            return None
        layout.readers[role] = self._first.readers[role]
        return f"add {layout.readers[role].full_name} again"

    def remove_or_add_mailbox(self, layout):
        entry = layout.entries["commands"]
        return "remove `mailbox`" if entry.pop("mailbox", None) else self._set(entry, "mailbox", MAILBOX)

    def return_to_first(self, layout):
        if layout == self._first:
            return None
        vars(layout).update(vars(deepcopy(self._first)))
        return "return to the first configuration"


# The weights. An edit that seldom applies has a high one.
EDITS = {
    Editor.lower_retention: 3,
    Editor.write_retention: 2,
    Editor.lower_retention_bytes: 2,
    Editor.lower_history: 2,
    Editor.lower_max_bytes: 6,
    Editor.compact: 2,
    Editor.rename_log: 2,
    Editor.remove_entry: 2,
    Editor.add_entry_again: 8,
    Editor.rename_forwarder: 6,
    Editor.widen_or_narrow_forwarder: 4,
    Editor.rename_group: 2,
    Editor.widen_or_narrow_group: 3,
    Editor.remove_reader: 3,
    Editor.replace_sink: 8,
    Editor.remove_or_rename_idle_sink: 8,
    Editor.add_reader_again: 6,
    Editor.remove_or_add_mailbox: 3,
    Editor.return_to_first: 2,
}
