"""The plain form of replays, which clients of the first release expect.

                          prefixed (the default)              plain
    $replay/0/a           arrives on $replay/0/a              arrives on a
    $log/0/+/a            reads a, on $log/0/<offset>/a       reads +/a, on $log/<offset>/<topic>
    $log/0/a              is always plain                     reads a, on $log/<offset>/a
    $gap, $end            need a subscription                 come without one, too
    $fetch, $range        answer with QoS 0                   answer with the requested QoS

Plain topic names don't match the filter of their subscription, which violates [MQTT-3.3.2-3], and libraries that
dispatch by filter drop such messages. So a replay is plain only if `replay_topics` or the filter asks for it. A replay
keeps its form until it ends.
"""

from highway.mqtt import V5

_OFFSET_LEVEL = b"+/"


def split_log_filter(rest: bytes, *, is_plain: bool) -> tuple[bytes, bool]:
    """Return the topic filter in `$log/<from>/<rest>`, and whether the replay is plain."""
    if is_plain or not rest.startswith(_OFFSET_LEVEL):
        return rest, True
    return rest.removeprefix(_OFFSET_LEVEL), False


def plain_prefix(written: bytes) -> bytes:
    """Return the prefix of a plain replay's delivered topics, given its filter's prefix. `+` stands for the offset."""
    return b"$log/" + _OFFSET_LEVEL if written.startswith(b"$log/") else b""


def gets_gap_messages(version: int, *, is_plain: bool) -> bool:
    """Return whether a replay gets `$gap` without a subscription. MQTT 5 has user properties instead."""
    return is_plain and version != V5


def reply_qos(requested: int, *, is_plain: bool) -> int:
    """Return the QoS to grant for `$fetch` or `$range`. With 0, a client that loses the reply requests it again."""
    return requested if is_plain else 0
