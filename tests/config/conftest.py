"""Load a configuration from its text."""

import pytest

from highway.config.sources import Source


@pytest.fixture
def load(tmp_path):
    def load(text):
        (tmp_path / "c.yaml").write_text(text, encoding="utf-8")
        return Source(tmp_path / "c.yaml", environ={}).load()

    return load
