"""The table of commit times in the stored state. `tests/jetstream/test_twins.py` tries it on a whole site."""

import json
import struct
from dataclasses import asdict

import pytest

from highway.broker.delivery.groups.skips import Skipped
from highway.broker.logs.delays import Span
from highway.broker.logs.removed_logs import Removed
from highway.config.topics.history import HistoryLimits
from highway.forwarding.filter_periods import FilterPeriod, Selector
from highway.forwarding.positions import ForwarderState
from highway.foundations.stored_keys import TABLE
from highway.importing.migration.times import COMMIT_TIMES, dated
from highway.server.history_holds import Decision, Hold
from highway.sinks.notify.unsent import Reminded
from highway.sinks.sink import Rejections
from highway.sinks.unpack.births import Birth
from highway.sinks.unpack.readings import ArrivalTime
from highway.sinks.unpack.timeouts import Timeout


def state_at(ms):
    """Return values whose commit times are all `ms`. No other number may change."""
    limits = HistoryLimits(7, 7)
    memory = ForwarderState(
        ms, lost=7, client_ids=[(0, "a"), (ms, "b")], upgraded_ms=ms, sought_ms=ms, seek_times_ms={"a": ms}
    )
    memory.filter_periods = [FilterPeriod(Selector(b"#", ()), ms, until_ms).as_stored() for until_ms in (ms, None)]
    memory.rejections = Rejections(7, ms, ms)
    return {
        b"s/away": {"expiry_ms": 7000, "expires_at_ms": ms + 7000, "history": {"begun": [ms, 7]}},
        b"s/forever": {"expiry_ms": None, "expires_at_ms": None, "left_ms": ms},
        b"u/away\0#": {"begun_ms": ms, "history_ms": ms, "replay": {"until_ms": 7}},
        b"o/away\0\0\1": struct.pack(">BQ", 1, 7),
        b"o/away\0\0\2": struct.pack(">BQ", 0x81, ms),
        b"l/workers": {"begun_ms": ms, "skipped": [Skipped("a", 7, ms, 7)]},
        b"Y/anna": {"since_ms": 7, "claims": {"devices": {"p.1": 0, "p.2": ms}}, "reduced_ms": ms},
        b"e/delays": [{"a": 7}, {"a": [Span(7, 7, ms)]}],
        b"3/a\0" + b"7" * 20: struct.pack(">QH", ms, 7),
        b"N/": ms.to_bytes(8),
        b"N/" + (10).to_bytes(8): Removed("a/b", 7, 7, ms, ms),
        b"J/\0sink\0db": [7, ms, 7, False],
        b"J/f\0max_retained": [7, ms],
        b"J/r\0cloud": ["0123abcd", ms],
        b"J/c\0a": ms,
        b"J/g\0workers\0a": [7, [7], 7],
        b"O/\0DISK\0": [ms, {"mail": ms}],
        b"O/+\0DISK\0": [ms, {"mail": ms}],
        b"O/pending": {"0": [7, 7]},
        b"O/alerted": [["all-clear", "mail", False]],
        b"X/a": Decision(limits, Hold(limits, 7)),
        b"X/b": Decision(limits, None),
        b"b/up": asdict(memory),
        b"b/up\0a\0" + bytes(8): (7).to_bytes(8),
        b"H/mail\0url\0": Reminded(ms, [7]),
        b"H/mail\0url\0box\0temp": [[7, 7]],
        b"S/edge\0bnode\0\x007": Birth(7, "a", 7, "digest", 7, ArrivalTime(ms, 7))[1:],
        b"S/edge\0tnode\x007": Timeout("node", 7, "a", "topic", ms, 7, 7, "")[2:],
        b"C/up": {"sessions_lost": 7},
        b"C/up\0" + bytes(8): struct.pack(">QQ", ms, 7),
        b"v/up\0lasting": b"digest..r",
        b"v/up\0expiring": b"digest..r" + struct.pack(">QI", ms, 7),
        b"D/up\0" + bytes(8): struct.pack(">BQH", 1, ms, 7),
    }


def encoded(value):
    return value if isinstance(value, bytes) else json.dumps(value, separators=(",", ":")).encode()


def test_every_kind_of_stored_key_declares_its_times():
    assert COMMIT_TIMES.keys() == {kind.prefix for kind in TABLE}


@pytest.mark.parametrize("key", state_at(1))
def test_exactly_the_commit_times_are_converted(key):
    def wall_ms(commit_ms):
        return commit_ms + (500 if commit_ms <= 1000 else 900)  # the clock was set again later

    assert dated(key, encoded(state_at(1000)[key]), wall_ms) == encoded(state_at(1500)[key])
