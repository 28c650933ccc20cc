"""Send the broker's time to connected gateways. `extensions.bridge_properties` describes the packets."""

from highway.broker.core import Core
from highway.broker.extensions.bridge_properties import TIME_TOPIC
from highway.broker.sessions.recipient import ENDED, Recipient
from highway.mqtt import V5, encode_publish

CHECK_INTERVAL_S = 1.0
_REPEAT_S = 3600.0  # how often the time is resent, because gateway clocks drift
_JUMP_S = 10.0  # resend the time if the wall clock jumps by more than this; gateways ignore smaller differences


class GatewayClocks:
    """The connected bridges that have asked for the time."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._told: dict[Recipient, tuple[int, float]] = {}  # (wall time in ms, monotonic time) of the last send

    def add(self, recipient: Recipient, told_ms: int) -> None:
        """Add a bridge. `told_ms` is the time that is sent in its CONNACK, or 0 if no time is sent."""
        self._told[recipient] = told_ms, self._core.clock.monotonic() if told_ms else -_REPEAT_S

    def tell(self) -> None:
        """Send the time to the bridges that need an update. Nothing is sent while the broker's clock is unreliable."""
        core = self._core
        is_doubted = bool(core.time.doubt)
        now_ms, now = core.clock.now_ms(), core.clock.monotonic()
        for recipient, (told_ms, told_at) in list(self._told.items()):
            elapsed_s = now - told_at
            has_jumped = abs((now_ms - told_ms) / 1000 - elapsed_s) > _JUMP_S
            is_due = (has_jumped or elapsed_s >= _REPEAT_S) and not is_doubted
            if ENDED in recipient.paused:
                del self._told[recipient]
            elif is_due and not recipient.paused:  # behind a backlog, the time would arrive late
                payload = b"%d" % now_ms
                recipient.send(encode_publish(V5, TIME_TOPIC, payload), 1, len(payload))
                self._told[recipient] = now_ms, now
