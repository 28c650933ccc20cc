"""Let a run see the broker's log."""

import logging


def watch_log(stack, *handlers):
    """Give the lines from the level `info` on to some handlers, until an `ExitStack` is closed."""
    logger = logging.getLogger("highway")
    stack.callback(logger.setLevel, logger.level)
    logger.setLevel(logging.INFO)
    for handler in handlers:
        logger.addHandler(handler)
        stack.callback(logger.removeHandler, handler)
