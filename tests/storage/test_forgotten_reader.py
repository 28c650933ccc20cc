"""A real small file system with nightly backups stays writable while a reader is forgotten. Only the time is simulated."""

import shutil
import subprocess
from random import Random

import pytest

from highway.config import Source
from highway.storage.settings import MIB
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.clock import ManualClock
from tests.harness.commands import highway
from tests.harness.machine import needs_root

pytestmark = [pytest.mark.slow, pytest.mark.weekly, needs_root]

DISK_MIB = 160
DAYS, DAY_S = 91, 86_400
FRAMES, FRAME_BYTES = 16, 128 * 1024  # in a day; all days together need more than the disk has
KEPT_BACKUPS = 7  # each has a copy of the journal, so on this disk `rotate` often keeps fewer
RETAINED_DAYS = 7


@pytest.fixture
def disk(tmp_path):
    if subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "none", tmp_path], check=False).returncode:
        pytest.skip("needs the permission to mount a file system")
    yield tmp_path
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


class DefaultBroker(BrokerHarness):
    """A broker whose file has nothing but a topic entry."""

    def start(self):
        settings = Source(values={"topics": [{"topic": "yard/#"}]}, data_dir=self.directory, environ={}).load()
        self.logs, self.settings, self.storage_settings = settings.logs, settings.broker, settings.storage
        self.clock.is_synchronised = True
        super().start()

    def rest(self):
        """Let checkpoints and some rounds of retention happen."""
        for _ in range(4):
            self.advance(61)


def test_a_forgotten_reader_fills_no_small_disk_with_backups_in_a_quarter_of_a_year(disk):
    harness, random = DefaultBroker(disk / "data", clock=ManualClock()), Random(1)
    reader = harness.connect("forgotten", clean=False)
    reader.send(packets.subscribe(1, ("yard/#", 0))).drop()
    log, free_bytes, spared_days = harness.storage.logs["yard"], [], []
    for day in range(DAYS):
        camera = harness.connect("camera")
        for number in range(1, FRAMES + 1):
            camera.send(packets.publish("yard/camera", random.randbytes(FRAME_BYTES), qos=1, packet_id=number))
        camera.drop()
        harness.rest()
        assert (log.high_watermark, harness.storage.fault) == ((day + 1) * FRAMES, None), f"on day {day}"
        ran = highway("backup", "rotate", "--keep", KEPT_BACKUPS, disk / "backups", "--data-dir", harness.directory)
        assert ran.code == 0, f"on day {day}: {ran.err}"
        free_bytes.append(shutil.disk_usage(disk).free)
        harness.advance(DAY_S)
        harness.rest()
        spared_days.append(day + 1 - log.log_start_offset // FRAMES - (RETAINED_DAYS - 1))

    spared_bytes = max(spared_days) * FRAMES * FRAME_BYTES
    print(f"least free: {min(free_bytes) / MIB:.1f} MiB, most spared: {spared_bytes / MIB:.0f} MiB")  # noqa: T201
    assert 0 < spared_bytes <= DISK_MIB * MIB / 10
    assert spared_days[-1] == 0, "the session has expired after 90 days, so nobody waits"
