"""A site: its broker, its disk and its operator. The other modules of this package have the clients' steps."""

from tests.broker.model.crashes import SYNC_S
from tests.broker.model.site import layout
from tests.broker.model.site.base_site import BaseSite
from tests.broker.model.site.commands import Commands
from tests.broker.model.site.devices import Devices
from tests.broker.model.site.imports import Imports
from tests.broker.model.site.programs import Programs
from tests.broker.model.site.publishers import Publishers
from tests.broker.model.site.records import Records
from tests.broker.model.site.retained import Retained
from tests.broker.model.site.sessions import Sessions
from tests.broker.model.site.site_broker import SiteBroker
from tests.harness import packets5

PARTS = {
    "publishers": Publishers,
    "retained": Retained,
    "devices": Devices,
    "sessions": Sessions,
    "programs": Programs,
    "imports": Imports,
    "commands": Commands,
}


class Site(BaseSite):
    harness_type, records_type, part_types = SiteBroker, Records, PARTS

    def __init__(self, **setup):
        super().__init__(**setup)
        self._versions = [[]]  # the entries that the operator has applied
        self._entries_changed()

    def check_gap(self, name, gap):
        """A notice is true. After a crash, a range of unused offsets may count as deleted."""
        is_deleted = gap.reason == "retention" and self.records.has_deleted(gap.log, gap.first, gap.last)
        is_true = (is_deleted and not self.records.has_readable(gap)) or self.crashed_at
        assert is_true, f"false notice: {name} got {gap}"

    # The disk.

    def fill_disk(self, when, has_reserve):
        """Fill the disk "now", or with the broker's "next" write. Without `has_reserve`, freeing RESERVE doesn't help."""
        self.harness.fill(has_reserve=has_reserve)
        self.is_full = self._has_been_full = True
        if when == "now":
            camera = self.connect("camera")
            camera.send(packets5.publish("status/camera", b"picture"))
            camera.close()

    def free_disk(self):
        """Return as soon as the broker accepts messages again, as a publisher that keeps trying would."""
        self.harness.free()
        self.is_full = False
        self.pass_time_until(lambda: self.is_writable, "the broker doesn't notice the free space")

    # The operator.

    def apply(self, how):
        """Apply the configuration by a "reload", or by a way to `stop`."""
        self._entries_changed()
        if (edited := self.harness.edited) != self._versions[-1]:
            self._versions.append(list(edited))
        if how == "reload":
            self.harness.reload()
        else:
            self.stop(how)

    def _entries_changed(self):
        self.records.entries_changed(self.harness.entries)
        self.tell_parts("entries_changed")

    def add_entry(self, how, place, *fields):
        """Add a `layout.Entry`. It replaces the entries with its filter or log."""
        entry, harness = layout.Entry(*fields), self.harness
        harness.edited = [
            one for one in harness.edited if one.topic_filter != entry.topic_filter and one.log != entry.log
        ]
        harness.edited.insert(place, entry)
        self.apply(how)

    def change_entry(self, how, place, key, value):
        if edited := self.harness.edited:
            edited[place % len(edited)] = edited[place % len(edited)]._replace(**{key: value})
            self.apply(how)

    def remove_entry(self, how, place):
        if edited := self.harness.edited:
            del edited[place % len(edited)]
            self.apply(how)

    def undo_edit(self, how):
        self.harness.edited = list(self._versions[-2:][0])
        self.apply(how)

    def reject_unmatched(self, how, is_rejected):
        self.harness.rejects_unmatched = is_rejected
        self.apply(how)

    def balance(self):
        """With space and time, all is settled. A restart changes nothing about that."""
        self.free_disk()
        for is_restarted in (False, True):
            if is_restarted:
                self.stop("restart")
            self.wait(SYNC_S, SYNC_S, 6, 31, SYNC_S)
            self.tell_parts("balance")
