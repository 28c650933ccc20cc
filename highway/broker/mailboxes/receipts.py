"""What senders and operators learn about a command.

A receipt names its command in three ways, because senders know different things: an HTTP sender has the id, an MQTT 5
sender its Correlation Data, and an MQTT 3 sender only its topic and payload.
"""

import shlex
from base64 import b64encode
from typing import Any

from pydantic_core import to_json

from highway.broker.core import Core
from highway.broker.sessions.waiting_message import WaitingMessage
from highway.broker.special_topics import RECEIPTS
from highway.mqtt.properties import decode_properties
from highway.mqtt.reason_codes import PacketType
from highway.mqtt.topics import MAX_TOPIC_BYTES

from .command import Command, Outcome

_MAX_PAYLOAD_BYTES = 1024  # a larger payload is left out


def describe(command: Command, core: Core) -> dict[str, Any]:
    """Return the fields that a receipt and the list of waiting commands have in common."""
    message = command.message
    fields: dict[str, Any] = {"id": command.id, "topic": message.topic_name.decode(), "bytes": len(message.payload)}
    if len(message.payload) <= _MAX_PAYLOAD_BYTES:
        fields |= _as_text("payload", message.payload)
    if (correlation := decode_properties(message.properties, PacketType.PUBLISH).correlation_data) is not None:
        fields |= _as_text("correlation_data", correlation)
    return fields | {
        "published_ms": core.time.wall_ms(message.stored_ms),
        "client": command.client_id,
        "may_have_arrived": command.may_have_arrived,
    }


def receipt(command: Command, outcome: Outcome, core: Core) -> tuple[bytes, bytes]:
    """Return the topic and the payload of a receipt. An overlong topic is cut between two characters."""
    topic_name = (RECEIPTS + command.message.topic_name)[:MAX_TOPIC_BYTES].decode(errors="ignore").encode()
    return topic_name, to_json({"status": str(outcome), **describe(command, core), "time_ms": core.clock.now_ms()})


def as_waiting(command: Command) -> WaitingMessage:
    """Return a command as a session's list shows it."""
    return WaitingMessage(command.message.topic_name.decode(), len(command.message.payload))


def withdrawal_of(command: Command) -> str:
    """Return how an operator withdraws a command."""
    return f"run: highway mailbox withdraw --id {command.id} -- {shlex.quote(command.message.topic_name.decode())}"


def remedy_for(command: Command) -> str:
    """Return advice for a client that is stuck at a command."""
    return f"If it can't take this command, {withdrawal_of(command)}"


def _as_text(name: str, data: bytes) -> dict[str, str]:
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": b64encode(data).decode()}
