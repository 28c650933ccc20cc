"""A crash doesn't undo a pause or a resumption that the API has confirmed."""

import json
import time

import pytest

from highway.foundations.stored_keys import FORWARDING_POSITION
from highway.storage.checking.directory_view import look_at
from tests.harness.http import request
from tests.harness.journal_writes import before_journal_writes
from tests.server.health.running_site import Site

pytestmark = pytest.mark.slow


def test_a_confirmed_pause_or_resumption_is_already_on_a_slow_disk(tmp_path, monkeypatch):
    with Site(tmp_path, monkeypatch) as site:
        site.start(storage={})
        with before_journal_writes(lambda _: time.sleep(0.2)):
            for action, is_paused in ("pause", True), ("resume", False):
                assert request(site.data / "admin.sock", f"/api/v1/bridges/mail/{action}", method="POST").status == 204
                stored = look_at(site.data).recovered.meta.get(FORWARDING_POSITION + b"mail")
                assert json.loads(stored)["is_paused"] is is_paused
