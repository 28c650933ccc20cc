"""Store the messages in a bundle of a bridge, and acknowledge it. `extensions/bundle.py` has the format."""

import logging
from functools import partial

from highway.broker.access.authorisation import Undecided
from highway.broker.core import serve
from highway.broker.extensions.bundle import BUNDLE_TOPIC, Bundle, BundleTooLargeError, decode_bundle
from highway.broker.publishing.denials import note_refused_in_bundle
from highway.broker.publishing.requests import requests_of
from highway.errors import ProtocolError, StorageError
from highway.log_lines import about
from highway.mqtt import PubackPacket, PublishPacket, ReasonCode
from highway.storage import Durability

from .checked_messages import count_new_topics
from .publish_acks import queue_answer
from .registry import Client

logger = logging.getLogger("highway.broker")

_TURN_NEW_TOPICS = 100  # of a bundle in one turn, 40 us each


def is_bundle(packet: PublishPacket) -> bool:
    """Return whether a PUBLISH carries a bundle."""
    return packet.topic_name == BUNDLE_TOPIC and packet.qos == 1


def on_bundle(client: Client, packet: PublishPacket, start: int, refused: dict[int, int]) -> None:
    """Store the messages of a bundle from the index `start` on, in parts if a turn or the rates don't allow all.

    `refused` has the reason codes of earlier parts. A bundle that waits is decoded again, so that it takes no more memory
    than its packet.
    """
    recipient, again = client.recipient, partial(on_bundle, client, packet, start, refused)
    if recipient is None or client.waits_for_storage(again) or client.waits_for_rates(again):
        return
    rates, known_topics = client.registry.rates, client.router.new_topics
    try:
        whole = decode_bundle(packet.payload)
        requests = requests_of(packet.properties).by(recipient.session.owner)
        if not requests.producer:
            raise ProtocolError("a bundle needs a producer", ReasonCode.PAYLOAD_FORMAT_INVALID)
        count = len(whole.payloads)
        allowed = whole.topic_names[start : min(count, start + max(1, rates.allowance(client.rate_key)[0]))]
        end = start + client.router.count_with_few_new(allowed, _TURN_NEW_TOPICS)
        bundle = whole if end - start == count else whole.select(range(start, end))
        stored, _, newly_refused = client.registry.dispatcher.publish_bundle(bundle, recipient, requests)
    except ProtocolError as error:
        logger.warning("publish refused: %s", error.detail, extra=about(client=client.client_id, topic=BUNDLE_TOPIC))
        client.core.counters.limited["max_packet"] += isinstance(error, BundleTooLargeError)
        client.note_refusal(f"publish refused: {error.detail}", BUNDLE_TOPIC)
        rates.charge(client.rate_key, 1, 0)
        queue_answer(client, PubackPacket([packet.packet_id], error.reason_code))
        return
    except StorageError as error:
        client.end_unstored(error)  # a later bundle must not be stored before this one
        return
    except Undecided as undecided:
        undecided.ask(client.wait(again))
        return
    finally:
        count_new_topics(client, client.router.new_topics - known_topics)
    counters = client.core.counters
    client.has_published = True
    counters.publish_received += len(bundle.payloads)
    counters.publish_bytes_received += sum(map(len, bundle.payloads))
    if client.core.settings.is_metered:
        counted = 0 if start else len(packet.payload)
        # Repeated messages don't count, or a bundle that is resent after a time-out would never get further.
        taken = max(end == count, stored + len(newly_refused))
        rates.charge(client.rate_key, taken, max(0, bundle.size * taken // len(bundle.payloads) - counted))
    if newly_refused:
        note_refused_in_bundle(bundle, newly_refused, recipient)
    if end < count:
        client.buffer.end_unless_stored(client, stored)
        if client.session is not None:
            rest = partial(on_bundle, client, packet, end, refused | newly_refused)
            client.core.scheduler.call_soon(serve, client, client.wait(rest))
    else:
        _answer_bundle(client, packet, whole, stored, refused | newly_refused)


def _answer_bundle(client: Client, packet: PublishPacket, bundle: Bundle, stored: int, refused: dict[int, int]) -> None:
    """Acknowledge a bundle when its last `stored` messages are synced, and name those that are refused."""
    # One code stands for all. Those after which the bridge tries them again come first.
    correctable = {ReasonCode.NOT_AUTHORIZED, ReasonCode.QUOTA_EXCEEDED}.intersection(refused.values())
    code = min(correctable, default=next(iter(refused.values()), 0))
    answer = PubackPacket([packet.packet_id], code)
    if refused:
        sequence, reason_code = next(iter(refused.items()))
        reason = ReasonCode(reason_code).name.lower().replace("_", " ")
        client.note_refusal(f"publish refused: {reason}", bundle.topic_names[bundle.sequences.index(sequence)])
        answer.properties.add_user_property("refused", ",".join(map(str, refused)))
    queue_answer(client, answer, stored, Durability.SAFE)  # also for repetitions, which may not be synced yet
