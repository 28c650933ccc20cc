"""`psk_hint` and `psk_file` become the `psk` section of a listener."""

from pathlib import Path

import pytest

from highway.config import Source
from highway.importing.mosquitto.installation import import_mosquitto
from highway.importing.mosquitto.lines import Report
from highway.importing.mosquitto.translation import admits_everyone
from tests.harness.preshared_keys import KEYS, write_keys

pytestmark = pytest.mark.slow

SITE = """psk_file keys
allow_anonymous true
listener 8883 0.0.0.0
psk_hint plant 1
use_identity_as_username true
ciphers PSK-AES128-CCM8
tls_version tlsv1.2
listener 8884 0.0.0.0
psk_hint 0815
"""
PER_LISTENER = """per_listener_settings true
listener 8883 0.0.0.0
psk_hint plant
psk_file keys
use_identity_as_username true
listener 8884 0.0.0.0
psk_hint office
psk_file other
"""


@pytest.fixture(autouse=True)
def _key_file(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    write_keys(Path("keys")).chmod(0o644)


def imported(text):
    Path("m.conf").write_text(text)
    report = Report()
    import_mosquitto(Path("m.conf"), Path("new"), report)
    return Source(Path("new/highway.yaml"), environ={}).load().file, "\n".join(report.notes)


def sections_of(file):
    return [(Path(one.psk.file).name, one.psk.hint, one.psk.login) for one in file.listeners.values()]


def test_listeners_share_a_private_copy_of_the_key_file():
    file, notes = imported(SITE)
    assert sections_of(file) == [("psk", "plant 1", "identity"), ("psk", "0815", "password")]
    assert Path("new/psk").read_bytes() == Path("keys").read_bytes()
    assert not file.insecure
    assert not admits_everyone(Path("m.conf"))
    assert notes.count("the keys are copied to `psk`") == 1
    assert "m.conf:6: ciphers: left out" in notes
    assert "no effect" not in notes
    assert KEYS["d1"] not in notes + Path("new/highway.yaml").read_text()


def test_each_listener_keeps_its_own_key_file():
    write_keys(Path("other"), {"desk": KEYS["d1"]})
    file, notes = imported(PER_LISTENER)
    assert sections_of(file) == [("psk", "plant", "identity"), ("psk-2", "office", "password")]
    assert Path("new/psk-2").read_bytes() == Path("other").read_bytes()
    assert "m.conf:6: listener: admits no client" in notes
    assert "m.conf:2: listener: admits no client" not in notes


def test_a_key_file_without_a_hint_has_no_effect_as_in_mosquitto():
    file, notes = imported("psk_file keys\nallow_anonymous true\nlistener 1883 127.0.0.1")
    assert file.listeners["port-1883"].psk is None
    assert "m.conf:1: psk_file: left out" in notes
