"""The gateways whose connection has ended with a stop of this broker, and that haven't connected since.

Such a gateway's retained state says 1 until its will is published, `limits.will_grace` after the next start. Neither
that state nor the will's time shows when the gateway was last connected, so the start records it:

    L/g NUL <state topic>    the Unix time at which the broker was last known to run, in milliseconds, as digits

A gateway is recognised by a will on its state topic. A cluster records nothing, because a node's start ends no outage.

Use this module only on the event loop's thread.
"""

from highway.broker.access.gateway_states import gateway_of
from highway.broker.core import Core, Puts
from highway.foundations.stored_keys import UPTIME

_PREFIX = UPTIME + b"g\0"


def cut_at_ms(core: Core, state_topic: bytes) -> int | None:
    """Return the Unix time of the stop that has ended a gateway's last connection; None if none has."""
    stored = None if core.storage.is_shared else core.storage.meta.get(_PREFIX + state_topic)
    return None if stored is None else int(stored)


def record_cut(core: Core, will_topics: set[bytes]) -> None:
    """Record the gateways among the wills that a start has found, and drop the records of retired gateways."""
    if core.storage.is_shared:
        return
    time = core.storage.time
    recorded = {key.removeprefix(_PREFIX) for key, _ in core.storage.meta.items(_PREFIX)}
    new = [topic for topic in will_topics - recorded if gateway_of(core.settings.prefixes, topic) is not None]
    retired = [topic for topic in recorded - will_topics if core.retained.get(topic) is None]
    puts: Puts = [(_PREFIX + topic, b"%d" % time.wall_ms(time.stopped_ms)) for topic in new]
    puts += [(_PREFIX + topic, None) for topic in retired]
    core.store(puts)


def returned_puts(core: Core, will_topic: bytes) -> Puts:
    """Return the changes for a new connection with a will on this topic."""
    key = _PREFIX + will_topic
    return [] if core.storage.meta.get(key) is None else [(key, None)]
