"""The `module` of a forked broker that waits less."""

from highway.alarms.values import check
from highway.cli import main
from highway.server.access import authenticator


def run(arguments: list[str]) -> int:
    check.CHECK_S = 0.02
    authenticator.FAILURE_DELAY_S = 0
    return main.run(arguments)
