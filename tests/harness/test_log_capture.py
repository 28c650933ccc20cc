"""pytest captures logs while a broker's threads import libraries, which create loggers."""

import logging
from uuid import uuid4

import pytest


@pytest.fixture
def _new_loggers_appear(monkeypatch):
    """Create a logger each time that pytest, in its loop over all loggers, attaches a handler to this one."""
    logger = logging.getLogger(__name__)
    monkeypatch.setattr(logger, "propagate", False)
    monkeypatch.setattr(logger, "addHandler", lambda _: logger.getChild(uuid4().hex))


@pytest.mark.usefixtures("_new_loggers_appear")
def test_a_logger_may_be_created_while_the_capture_starts(caplog):
    logging.getLogger("highway").warning("captured")
    assert caplog.messages == ["captured"]
