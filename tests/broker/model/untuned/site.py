"""A site where nobody has tuned anything: its operator and its time. The other modules have the clients' steps."""

from dataclasses import replace

from tests.broker.model.site.base_site import BaseSite
from tests.broker.model.site.site_broker import SiteBroker
from tests.broker.model.untuned import sizes
from tests.broker.model.untuned.connection import HandlingConnection
from tests.broker.model.untuned.firmware import Firmware
from tests.broker.model.untuned.keeping import Keeping
from tests.broker.model.untuned.layout import DAY_S, FileConfiguration
from tests.broker.model.untuned.promises import Records
from tests.broker.model.untuned.publishers import Publishers
from tests.broker.model.untuned.readers import Readers
from tests.broker.model.untuned.workers import Workers

PARTS = {"publishers": Publishers, "readers": Readers, "workers": Workers, "firmware": Firmware}
PATIENCE_S = (0.1, 1.1, 2, 4, 8, 16)  # the pauses after which a message that hasn't come is lost


class UntunedBroker(FileConfiguration, SiteBroker):
    def __init__(self, *callbacks, spare_kib=None, has_backups=False, **options):
        """With `spare_kib`, the sizes are scaled down, and the limits alone would leave so much of the disk free."""
        super().__init__(*callbacks, is_scaled=spare_kib is not None, **options)
        self._backups = sizes.Backups() if has_backups else None
        if spare_kib is not None:
            self.filesystem.capacity = sizes.disk_bytes(spare_kib, has_backups=has_backups)

    def back_up(self, nights):
        if self._backups and nights:
            self._backups.rotate(self, nights)

    def start(self):
        if self.scale > 1:
            self.storage_settings = replace(self.storage_settings, checkpoint_bytes=sizes.CHECKPOINT_BYTES)
        self.clock.is_synchronised = True  # without NTP, retention wouldn't count a long downtime at once
        super().start()


class UntunedSite(BaseSite):
    harness_type, records_type, part_types = UntunedBroker, Records, PARTS
    connection_type = HandlingConnection
    # A quiet log writes its messages to a segment after some checkpoints. Only then does the segment begin to age.
    writing_pauses_s = (31,) * 5
    retention_pauses_s = (31,) * 3  # the rounds in which retention seals a segment, and deletes it

    keeping_type = Keeping

    def __init__(self, **setup):
        super().__init__(**setup)
        self.keeping = self.keeping_type(self.harness, self._awaited, self.harness._patches)

    def close(self):
        del self.keeping
        super().close()

    def _awaited(self):
        return [message for name in ("readers", "workers", "firmware") for message in self.parts[name].awaited]

    def has_session(self, name):
        return any(name in broker.sessions for broker in self.harness.brokers)

    def check_gap(self, name, gap):
        raise AssertionError(f"unexpected: {name} got {gap} without a subscription to it")

    def wait_for(self, is_complete):
        """Call `is_complete` with growing pauses; return whether it became true."""
        for seconds in PATIENCE_S:
            if is_complete():
                return True
            self.wait(seconds)
        return is_complete()

    def pass_days(self, days):
        """The broker keeps running, and so do the workers and devices that are online."""
        self.wait(*self.writing_pauses_s)
        self.harness.back_up(int(days))
        self._leap(days * DAY_S)
        self._let_retention_work()

    def busy_days(self, days, frames):
        """A camera sends so many frames a day."""
        for _ in range(days):
            self.parts["publishers"].film(frames)
            self.keeping.check()
            self.wait(self.retention_pauses_s[0])
            self.harness.back_up(1)
            self.keeping.check()
            self._leap(DAY_S)
        self._let_retention_work()

    def _let_retention_work(self):
        self.wait(*self.retention_pauses_s)
        self.keeping.check_kept()

    def _leap(self, seconds):
        self.wait(seconds)

    def stay_down(self, how, days):
        self.wait(*self.writing_pauses_s)
        self.stop(how, downtime_s=days * DAY_S)
        self._let_retention_work()

    def name_group(self, how):
        """Name the group by a "reload", or by a way to `stop`."""
        self._edit(how, is_named=True)

    def add_entry(self, how, level):
        """Give the topics below a first level a log of their own. Their backlogs stay in `other`."""
        self._edit(how, entries=tuple(dict.fromkeys([*self.harness.file.entries, level])))

    def _edit(self, how, **keys):
        self.harness.file = self.harness.file._replace(**keys)
        if how == "reload":
            self.harness.reload()
        else:
            self.stop(how)

    def balance(self):
        self.tell_parts("balance")
