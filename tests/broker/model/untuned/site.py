"""A site where nobody has tuned anything: its operator and its time. The other modules have the clients' steps."""

from tests.broker.model.site.base_site import BaseSite
from tests.broker.model.site.site_broker import SiteBroker
from tests.broker.model.untuned.connection import HandlingConnection
from tests.broker.model.untuned.firmware import Firmware
from tests.broker.model.untuned.layout import DAY_S, FileConfiguration
from tests.broker.model.untuned.promises import Records
from tests.broker.model.untuned.publishers import Publishers
from tests.broker.model.untuned.readers import Readers
from tests.broker.model.untuned.workers import Workers

PARTS = {"publishers": Publishers, "readers": Readers, "workers": Workers, "firmware": Firmware}
PATIENCE_S = (0.1, 1.1, 2, 4, 8, 16)  # the pauses after which a message that hasn't come is lost


class UntunedBroker(FileConfiguration, SiteBroker):
    def start(self):
        self.clock.is_synchronised = True  # without NTP, retention wouldn't count a long downtime at once
        super().start()


class UntunedSite(BaseSite):
    harness_type, records_type, part_types = UntunedBroker, Records, PARTS
    connection_type = HandlingConnection
    # A quiet log writes its messages to a segment after some checkpoints. Only then does the segment begin to age.
    writing_pauses_s = (31,) * 5
    retention_pauses_s = (31,) * 3  # the rounds in which retention seals a segment, and deletes it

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
        self._leap(days * DAY_S)
        self.wait(*self.retention_pauses_s)

    def _leap(self, seconds):
        self.wait(seconds)

    def stay_down(self, how, days):
        self.wait(*self.writing_pauses_s)
        self.stop(how, downtime_s=days * DAY_S)
        self.wait(*self.retention_pauses_s)

    def name_group(self, how):
        """Name the group by a "reload", or by a way to `stop`."""
        self.harness.file = self.harness.file._replace(is_named=True)
        if how == "reload":
            self.harness.reload()
        else:
            self.stop(how)

    def balance(self):
        self.tell_parts("balance")
