"""Describe a sink that doesn't start until the operator has said whether it continues a removed one."""

from dataclasses import asdict
from typing import Any

from highway.broker import Broker
from highway.broker.logs.feed import messages_between
from highway.forwarding.forwarder import ForwarderCounters
from highway.server.bridges import HeldSink
from highway.storage_access.callbacks import time_at


async def describe_held(broker: Broker, sink: HeldSink) -> dict[str, Any]:
    """Return the keys of `Forwarder.status`. The sink has no position yet, so all messages of its logs bound its lag."""
    logs = [feed.log for feed in broker.logs.holding(map(str.encode, sink.topics))]
    lag = sum(messages_between(log, log.log_start_offset, log.high_watermark) for log in logs)
    first_times_ms = [await time_at(log, log.log_start_offset) for log in logs if not log.is_empty]
    ages_ms = [broker.core.storage.time.age_ms(time_ms) for time_ms in first_times_ms if time_ms is not None]
    return {
        "bridge": sink.name,
        "kind": "sink",
        "state": "on hold",
        "address": "",
        "client": "",  # a rename would give it that of the old name
        "error": sink.reason,
        "lag_records": lag,
        "lag_is_upper_bound": lag > 0,
        "lag_seconds": max(ages_ms, default=0) / 1000,
        "lag_bytes": sum(log.stored_bytes + log.journal_bytes for log in logs),
        "rate": 0.0,
        "catch_up_seconds": None,
        **asdict(ForwarderCounters()),
        "lost": 0,
        "waiting": 0,
        "set_aside": 0,
        "waiting_topics": [],
        "set_aside_offsets": [],
        "logs": [],
    }
