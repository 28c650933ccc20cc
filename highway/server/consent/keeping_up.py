"""Whether a running bridge or sink has a backlog, or only the messages that any busy one has on their way."""

from highway.forwarding.forwarder import Forwarder
lazy from highway.bridge.bridge import Bridge

KEEPING_UP_S = 5.0  # a connected reader with no older message has no backlog, or a busy one could never be removed


async def keeps_up(forwarder: Forwarder) -> bool:
    """Return whether a bridge or sink works, and has no message that is older than `KEEPING_UP_S`."""
    if not _works(forwarder) or forwarder.expected_lag_s:
        return False
    await forwarder.measure_lag()
    return forwarder.lag_seconds <= KEEPING_UP_S


async def reads_promptly(forwarder: Forwarder) -> bool:
    """Like `keeps_up`, but regardless of the messages that the target has refused."""
    if forwarder.state != "connected" or forwarder.error or forwarder.expected_lag_s:
        return False
    behind = [reader for track in forwarder.positions.logs.values() for reader in track.ranges if reader.lag]
    age_ms = forwarder.positions.broker.core.storage.time.age_ms
    times_ms = [await reader.track.source.time_at(reader.position) for reader in behind]
    return all(time_ms is not None and age_ms(time_ms) <= KEEPING_UP_S * 1000 for time_ms in times_ms)


def sends_last_round(forwarder: Forwarder) -> bool:
    """Return whether a working bridge only collects messages for its next round, which it sends as it closes."""
    has_rounds = isinstance(forwarder, Bridge) and bool(forwarder.section.send_interval)
    return has_rounds and _works(forwarder) and forwarder.lag_seconds <= forwarder.max_lag_s


def _works(forwarder: Forwarder) -> bool:
    has_refusals = forwarder.waiting or forwarder.dead_letter_count
    return forwarder.state == "connected" and not forwarder.error and not has_refusals
