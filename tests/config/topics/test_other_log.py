"""`defaults:` and the built-in log for topics without an entry."""

import re
from pathlib import Path

import pytest

from highway.config import Source
from highway.config.changes.plan import in_force
from highway.config.files.yaml_output import origins
from highway.config.sources import load_document
from highway.storage.settings import DAY_MS, MIB, Durability


def load(tmp_path, text):
    (tmp_path / "c.yaml").write_text(text)
    return load_document(Source(tmp_path / "c.yaml", environ={}))


@pytest.mark.parametrize(
    ("text", "retention_ms", "retention_bytes", "is_built_in"),
    [
        ("defaults: {}", 90 * DAY_MS, 256 * MIB, True),
        ("defaults: {retention: 365d}", 365 * DAY_MS, None, False),
        ("defaults: {retention: 1d}", DAY_MS, None, False),
        ("defaults: {retention: unlimited, retention_bytes: 1GiB}", None, 1024 * MIB, False),
        ("defaults: {retention_bytes: 1GiB}", 90 * DAY_MS, 1024 * MIB, True),
        ("defaults: {retention: 1h, retention_bytes: 64MiB, cleanup: compact}", DAY_MS, 256 * MIB, True),
        ("topics: [{topic: '#', log: other, retention: 1d}]", DAY_MS, None, False),
        ("defaults: {retention: 1h}\ntopics: [{topic: '#', log: other}]", 3_600_000, None, False),
    ],
)
def test_defaults_apply_but_never_shorten_the_retention(text, retention_ms, retention_bytes, is_built_in, tmp_path):
    settings, _ = load(tmp_path, text)
    (log,) = settings.logs
    assert (log.retention_ms, log.retention_bytes, log.cleanup) == (retention_ms, retention_bytes, "delete")
    assert log.retention_is_built_in is is_built_in
    assert in_force(Source(environ={}).load(), settings).logs == settings.logs


def test_the_operator_learns_which_defaults_apply(tmp_path):
    settings, document = load(tmp_path, "defaults:\n  durability: SAFE\n  retention: 1h\n")
    assert settings.logs[0].durability == Durability.SAFE
    (warning,) = settings.warnings
    assert "c.yaml:3:14: defaults.retention: doesn't lower the 1d of the log other" in warning
    assert warning.endswith("after all topic entries, including those of conf.d")  # it would hide the later ones
    found = {path[-1]: origin for path, _, origin in origins(settings, document) if path[0] == "topics"}
    assert found["durability"].endswith("c.yaml:2:3")
    assert found["retention"].startswith("built in")


SHIPPED = (Path(__file__).parents[3] / "config" / "highway.yaml").read_text().replace("topics: topics.yaml", "")
# What `highway config init` wrote up to 0.3.0.
EARLIER_DEFAULTS = """
defaults: {durability: BALANCED, delay: 0s, retention: 7d, retention_bytes: unlimited, segment_bytes: 64MiB,
  flush_interval: 100ms, flush_bytes: 1MiB, sync_interval: 1s, sync_bytes: 8MiB, compression: zstd, compression_level: 1,
  verify: cache, on_corruption: gap, cleanup: delete, per_topic: false, max_logs: 10000}
"""


def test_an_earlier_file_keeps_the_messages_of_other_for_as_long_as_it_says(tmp_path):
    settings, _ = load(tmp_path, EARLIER_DEFAULTS)
    assert (settings.logs[-1].retention_ms, settings.logs[-1].retention_bytes) == (7 * DAY_MS, None)
    assert not settings.warnings


def test_the_shipped_file_has_no_defaults(tmp_path):
    _, document = load(tmp_path, SHIPPED)
    assert "defaults" not in document.tree


@pytest.mark.parametrize("days", [7, 30])
def test_the_example_of_the_shipped_file_applies_as_it_is_written(tmp_path, days):
    example = re.search(r"^# defaults:\n(#   .*\n)+", SHIPPED, re.MULTILINE)[0]
    text = SHIPPED.replace(example, example.replace("# ", "").replace("30d", f"{days}d"))
    settings, _ = load(tmp_path, text)
    assert (settings.logs[-1].durability, settings.logs[-1].retention_ms) == (Durability.SAFE, days * DAY_MS)
    assert not settings.warnings
