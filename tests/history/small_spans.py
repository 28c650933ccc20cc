"""A fixture that applies to every test of a file that imports it."""

import pytest

from highway.foundations.turns import GentleTurns
from highway.history import spans, topic_blocks, writer


@pytest.fixture(autouse=True)
def _small_spans(monkeypatch):
    """Make spans and blocks small, and pause after each step, so that a crash can come anywhere."""
    monkeypatch.setattr(spans, "_MAX_MESSAGES", 60)
    monkeypatch.setattr(spans, "MAX_LOOSE_BYTES", 6000)
    monkeypatch.setattr(spans, "MAX_BYTES", 60_000)
    monkeypatch.setattr(spans, "_CHUNK_BYTES", 3000)
    monkeypatch.setattr(spans, "_PARTITIONS", 2)
    monkeypatch.setattr(topic_blocks, "MAX_READINGS", 16)
    monkeypatch.setattr(topic_blocks, "STEP_READINGS", 8)
    monkeypatch.setattr(writer, "_STEP_MESSAGES", 16)
    monkeypatch.setattr(writer, "_LEAST_MESSAGES", 30)
    monkeypatch.setattr(writer, "_WORTHY_OF_TOPIC", 10)
    monkeypatch.setattr(GentleTurns, "is_turn_over", True)
    monkeypatch.setattr("highway.config.topics.history.FRAME_BYTES", 256)
