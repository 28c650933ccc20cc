"""The output path: encode the messages for a client's subscriptions and requests, and send them.

Live messages, backlogs, logs, groups, retained messages, resends and replies differ only in where their records come
from. This module decides whether a message is sent, skipped permanently, or must wait. It checks permissions, No Local,
expiry, the rate of a replay, the receive window and the maximum packet size.

Three methods examine messages individually: `_add_examined` for messages from a log, `add_message` for messages that
aren't in a log, and `add_again` for resends. The other methods are fast paths, which apply only if
`DeliveryOptions.takes_shortcuts` is true.
"""

import logging
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from highway.broker.access.topic_prefixes import short_message
from highway.broker.extensions.ages import age
from highway.broker.extensions.bridge_properties import HAS_QOS_0, BridgeKind, is_relayed_from_third_party
from highway.broker.extensions.replay_requests import user_property
from highway.broker.extensions.via import BETWEEN_THIRD_PARTIES
from highway.broker.logs.cursor import Cursor
from highway.broker.logs.feed import NO_LIMIT
from highway.broker.logs.subscription import DENIED, POSTPONED, UNDECIDED, DeliveryOptions
from highway.broker.memory_budget import why_refused
from highway.broker.message import COMMAND_MARK, Message, expires, split_publisher
from highway.broker.sessions.notices import log_of_notice
from highway.broker.sessions.online_reader import OnlineReader
from highway.broker.sessions.positions import postpone
from highway.broker.sessions.recipient import Recipient
from highway.broker.skipped_relays import SkippedRelays
from highway.foundations.log_lines import about
from highway.foundations.record_fields import COMMIT_MS, FLAGS, PAYLOAD, PROPERTIES, TOPIC
from highway.mqtt import V5
from highway.mqtt.publish_encoder import publish_bytes
from highway.storage import FLAG_QOS_MASK, Durability, Record, pick

from .encoding import Slice, encode_packet
from .packets import Packets, first_bytes_for

logger: Final = logging.getLogger("highway.broker")

# Retained and resent messages are written in parts of this size. Each write costs a TLS record, and thus 22 bytes or more.
_PART_BYTES = 4096
_ACKNOWLEDGING: Final = BridgeKind.ACKNOWLEDGING  # attributes of an enum are slow


class SendBatch:
    """Collects packets to send to one client together. The caller must call `flush` once, after adding them all."""

    __slots__ = ("_parts", "_payload_bytes", "_prompt_parts", "count", "has_qos_2", "recipient", "size")

    def __init__(self, recipient: Recipient) -> None:
        self.recipient = recipient
        self.count = self.size = 0  # the number of packets added, and their total bytes
        self.has_qos_2 = False
        self._parts: list[bytes] = []
        self._payload_bytes = 0
        self._prompt_parts = 0  # so many parts must not wait for a later packet with QoS 2

    def _append(self, data: bytes, count: int, payload_bytes: int) -> None:
        self._parts.append(data)
        self.count += count
        self.size += len(data)
        self._payload_bytes += payload_bytes

    def flush(self, give_back: Callable[[], None] | None = None) -> None:
        """Send the packets; see `Recipient.send`."""
        if self._parts:
            if self.has_qos_2 and self._prompt_parts:
                self.recipient.send(b"".join(self._parts[: self._prompt_parts]), 0, 0)
                del self._parts[: self._prompt_parts]
            data = b"".join(self._parts)
            self.recipient.send(data, self.count, self._payload_bytes, has_qos_2=self.has_qos_2, give_back=give_back)

    def flush_part(self) -> None:
        """Send the packets so far, and start again with an empty send_batch."""
        self.flush()
        self._parts.clear()
        self.count = self.size = self._payload_bytes = self._prompt_parts = 0
        self.has_qos_2 = False

    def flush_if_due(self) -> None:
        """Call `flush_part` once the packets reach `_PART_BYTES` or the link's credit, or if any has QoS 2.

        A QoS 2 packet may have to wait for the disk.
        """
        if self.has_qos_2 or self.size >= min(_PART_BYTES, self.recipient.credit):
            self.flush_part()

    def add(self, online: OnlineReader, cursor: Cursor, records: Iterable[Record], budget: int = NO_LIMIT) -> int:
        """Add the packets for records of a log; return how many records were added, skipped for good or didn't match.

        The remaining records must wait. Adding stops early once the send_batch holds `budget` bytes.
        """
        recipient, options_by_topic = self.recipient, online.options_by_topic
        inflight, is_mqtt_5 = recipient.inflight, recipient.version == V5
        # Fast path: for most readers and messages, the delivery options alone determine the packet.
        is_simple = not online.reader.prefix and online.shares_packets()
        done = qos = packet_id = 0
        last_options, first_bytes = None, b""  # `first_bytes` stays empty if the options rule out the fast path
        for record in records:
            offset, flags, _, topic_name, properties, payload = record
            options = options_by_topic.get(topic_name) or online.compute_options(topic_name)
            if options is not last_options:
                last_options, first_bytes = options, b""
                if is_simple and options.qos >= 0 and options.takes_shortcuts:
                    min_qos = cursor.feed.min_qos and online.min_qos_in(cursor.feed)
                    first_bytes = first_bytes_for(options.qos, options.retain_as_published, min_qos)
            packet = b""
            if first_bytes and not properties:
                first_byte = first_bytes[flags]
                qos, packet_id = first_byte >> 1 & 3, 0
                if qos and not (packet_id := inflight.free_id()):
                    break
                block = options.identifiers if is_mqtt_5 else None
                packet = publish_bytes(first_byte, topic_name[recipient.prefix_bytes :], packet_id, block, payload)
            if packet and len(packet) <= recipient.max_packet_bytes:
                if qos:
                    inflight.take_one(packet_id, cursor, offset, qos)
                    self.has_qos_2 |= qos == 2
                elif not online.has_sent_qos_0:
                    online.note_qos_0()
                self._append(packet, 1, len(payload))
            elif not self._add_examined(online, cursor, record, options):
                break
            done += 1
            if self.size >= budget:
                break
        return done

    def _add_examined(self, online: OnlineReader, cursor: Cursor, record: Record, options: DeliveryOptions) -> bool:
        """Handle one record for `add`, with any options; `options` are those of its topic. Return False if it must wait."""
        recipient = self.recipient
        offset, flags, stored_ms, topic_name, stored, payload = record
        if online.is_examined:
            options = online.options_at(options, cursor.feed, record)
        if stored:
            options, stored = self._without_publisher(options, record)
            is_marked = stored.startswith(COMMAND_MARK) and options.qos >= 0 and not online.reader.source
            if is_marked and recipient.core.command_records.passes_over(recipient, record):
                return recipient.commands is None or recipient.commands.add_in_place(self, record)
        if options.qos < 0:
            return self._pass_over(online, cursor, record, options)
        if recipient.session.notices.messages:
            self.add_notices()
        if online.pace and not online.may_go_on():
            return False
        qos = min(flags & FLAG_QOS_MASK or online.min_qos_in(cursor.feed), options.qos)  # 5.0 [MQTT-4.8.2-3]
        packet_id = recipient.inflight.free_id() if qos else 0
        properties = stored and recipient.core.unexpired(stored, stored_ms)
        if properties is None:
            recipient.skip("expired", topic_name, cursor.feed.log.name, offset)
            if packet_id and not self.count:
                # An expired message uses a packet id, as in mosquitto, which assigns ids when it queues a message.
                recipient.inflight.skip_id(packet_id)
            return True
        if qos and not packet_id:
            return False
        packet = encode_packet(online, options, record, properties, qos, packet_id)
        if not packet:
            recipient.skip("too_large", topic_name, cursor.feed.log.name, offset)  # 5.0 [MQTT-3.1.2-25]
            return True
        if qos:
            recipient.inflight.take_one(packet_id, cursor, offset, qos)
            if qos == 2:
                self.has_qos_2 = True
                self._warn_if_expiring(topic_name, properties)
        else:
            online.note_qos_0()
        if online.pace:
            online.count_message()
        self._append(packet, 1, len(payload))
        return True

    def _pass_over(self, online: OnlineReader, cursor: Cursor, record: Record, options: DeliveryOptions) -> bool:
        """Handle a record that its options exclude from delivery; return False if it must wait."""
        offset, _, _, topic_name, _, _ = record
        if options is POSTPONED:
            if cursor.live:
                return False  # only a cursor in CATCHUP postpones topics
            postpone(online.reader, cursor.feed, online.denied_filter(cursor, topic_name), offset)
        elif options is DENIED:
            self.recipient.skip("denied", topic_name, cursor.feed.log.name, offset)
        return options is not UNDECIDED

    def _without_publisher(self, options: DeliveryOptions, record: Record) -> tuple[DeliveryOptions, bytes]:
        """Apply No Local (5.0 [MQTT-3.8.3-3]); return the options, and the properties without the publisher's id."""
        publisher, properties = split_publisher(record[FLAGS], record[PROPERTIES])
        is_own = publisher == self.recipient.name
        if self.recipient.is_foreign_bridge and options.without_no_local and not is_own:
            is_own = self._may_close_loop(record[TOPIC], properties)
        return options.own if is_own else options, properties

    def _may_close_loop(self, topic_name: bytes, properties: bytes) -> bool:
        """Return whether a message may have come from the broker whose bridge this client is; see `extensions.via`."""
        recipient = self.recipient
        if not is_relayed_from_third_party(properties):
            return False
        SkippedRelays(recipient.core).note()
        if recipient.core.is_first(BETWEEN_THIRD_PARTIES):
            logger.warning(BETWEEN_THIRD_PARTIES, extra=about(client=recipient.name, topic=topic_name))
        return True

    def add_slice(
        self, online: OnlineReader, cursor: Cursor, shared: Slice, start: int, end: int, budget: int = NO_LIMIT
    ) -> int:
        """Add up to about `budget` bytes of the messages in [start, end); return the first unsent offset, or `end`.

        Only the in-flight window is checked here. A slice exists only if all other checks of `add` give the same result
        for all its readers.
        """
        offsets, packets, indexes, denied = shared
        first, last = bisect_left(offsets, start), bisect_left(offsets, end)
        if packets is not None and first < last:
            inflight = self.recipient.inflight
            affordable = budget // packets.typical_bytes + 1
            chosen = indexes[first : min(last, first + affordable)]
            numbered = packets.numbered(chosen)
            packet_ids: Sequence[int] = inflight.free_ids(min(len(numbered), inflight.quota)) if numbered else ()
            is_full = len(packet_ids) < len(numbered)
            if is_full:
                chosen = chosen[: bisect_left(chosen, numbered[len(packet_ids)])]
                numbered = numbered[: len(packet_ids)]
            stop = first + len(chosen)
            if numbered:
                sent = offsets[first:stop]
                if len(numbered) < len(chosen):
                    sent = pick(sent, [bisect_left(chosen, index) for index in numbered])
                qos = packets.qos_of(numbered)
                inflight.take(packet_ids, cursor, sent, qos)
                self.has_qos_2 |= qos == 2 if isinstance(qos, int) else 2 in qos
            if len(numbered) < len(chosen):
                online.note_qos_0()
            if chosen:
                data, payload_bytes = packets.encode(chosen, packet_ids)
                self._append(data, len(chosen), payload_bytes)
            if stop < last:
                end = offsets[stop]
            if is_full:
                inflight.note_full()
        if denied and (skipped := denied[bisect_left(denied, (start,)) : bisect_left(denied, (end,))]):
            offset, topic_name = skipped[-1]
            self.recipient.skip("denied", topic_name, cursor.feed.log.name, offset, len(skipped))
        return end

    def add_shared(self, online: OnlineReader, cursor: Cursor, packets: Packets, index: int, offset: int) -> bool:
        """Send the only message of a slice, in a third of the time of `add_slice`; return False if it must wait."""
        qos, head, tail, payload_bytes = packets.around_id(index)
        if qos:
            inflight = self.recipient.inflight
            packet_id = inflight.free_id()
            if not packet_id:
                return False
            inflight.take_one(packet_id, cursor, offset, qos)
            self.has_qos_2 |= qos == 2
            head += packet_id.to_bytes(2, "big")
        else:
            online.note_qos_0()
        self._append(head + tail, 1, payload_bytes)
        return True

    def add_again(
        self, online: OnlineReader, options: DeliveryOptions, record: Record, qos: int, packet_id: int
    ) -> str:
        """Resend an unacknowledged message and return "". If it is skipped, return a key of `SKIPPED_BECAUSE`."""
        options, stored = self._without_publisher(options, record)
        # An expired command can do harm, so expired messages aren't resent. The exception is a QoS 2 exchange, which
        # must be completed: 5.0 [MQTT-4.3.3-7].
        properties = self.recipient.core.unexpired(stored, record[COMMIT_MS], must_be_sent=qos == 2)
        if properties is None:
            return "expired"
        # [MQTT-3.3.1-1] DUP tells the client that it may have received the message before.
        packet = encode_packet(online, options, record, properties, qos, packet_id, dup=True)
        if not packet:
            return "too_large"
        if qos == 2:
            self._warn_if_expiring(record[TOPIC], properties)
        self._append(packet, 1, len(record[PAYLOAD]))
        return ""

    def add_message(self, message: Message, options: DeliveryOptions, *, is_command: bool = False) -> bool:
        """Send a message that no log holds, or skip it for good; return False if the client can't take it now.

        A command keeps its QoS even if the memory quota is used up, because `max_mailbox_bytes` limits its copies.
        """
        recipient = self.recipient
        if message.publisher and message.publisher == recipient.name:
            options = options.own  # 5.0 [MQTT-3.8.3-3]
        if options.qos < 0:
            return True
        left = recipient.core.unexpired(message.properties, message.stored_ms)
        if left is None:
            recipient.skip("expired", message.topic_name, message.log, message.offset)
            return True
        qos = min(message.qos, options.qos)
        if not qos and recipient.bridge is _ACKNOWLEDGING and message.stored_ms:
            qos = min(1, options.qos)
        retain = message.retain and options.retain_as_published
        added = b""
        if options.with_offset and message.stored_ms:  # the broker's own messages have no time
            added = user_property("timestamp", str(recipient.core.time.wall_ms(message.stored_ms)))
            # Gateways of earlier releases recognise a retained message by its missing offset.
            if message.offset >= 0 and not recipient.bridge:
                added = user_property("offset", str(message.offset)) + added
        # The copy for a resend keeps the original expiry interval, which counts from `stored_ms`.
        kept = message._replace(properties=options.identifiers + message.properties + added, retain=retain)
        if qos and not is_command and recipient.inflight.has_capacity and not recipient.session.has_capacity_for(kept):
            subject = about(client=recipient.name, topic=message.topic_name)
            logger.warning("a message is sent with QoS 0: %s", why_refused("its copy"), extra=subject)
            qos = 0  # waiting for memory would block all later messages of the session
        packet_id = recipient.session.take_message(kept, qos) if qos else 0
        if qos and not packet_id:
            return False
        if recipient.bridge:
            added += age(recipient.bridge, recipient.core, message.stored_ms)
            if qos > message.qos:
                added += HAS_QOS_0
        sent = kept._replace(properties=options.identifiers + left + added)
        if recipient.topic_prefix:
            sent = short_message(recipient.topic_prefix, sent)
        packet = sent.encode(recipient.version, qos, packet_id)
        if len(packet) > recipient.max_packet_bytes:  # 5.0 [MQTT-3.1.2-24]
            recipient.inflight.remove([packet_id])
            recipient.skip("too_large", message.topic_name, message.log, message.offset)
            return True
        self._append(packet, 1, len(message.payload))
        self._note_qos(qos, message.topic_name, left)
        return True

    def _note_qos(self, qos: int, topic_name: bytes, properties: bytes) -> None:
        """Note what the QoS of the last packet means for the others."""
        if qos == 2:
            self.has_qos_2 = True
            self._warn_if_expiring(topic_name, properties)
        elif not qos and not self.has_qos_2:  # it counts as sent from now on, so it must not wait for the disk
            self._prompt_parts = len(self._parts)

    def _warn_if_expiring(self, topic_name: bytes, properties: bytes) -> None:
        """Warn that a message with `expires_after` is sent with QoS 2. This is logged once for each topic entry."""
        recipient = self.recipient
        entry = recipient.session.subscriptions.router.logs.expiring_entry(topic_name) if expires(properties) else None
        if entry is not None and recipient.core.is_first(("expiry with QoS 2", entry.log)):
            logger.warning(
                "a message with expires_after is delivered with QoS 2: if that delivery is interrupted, MQTT completes "
                "it even after the message has expired; publish or subscribe with QoS 1",
                extra=about(client=recipient.name, topic=topic_name, log=entry.log),
            )

    def add_notices(self) -> None:
        """Send the queued notices on `$gap` and `$end`.

        A notice never uses the last slot of the in-flight window, so unacknowledged notices can't block other messages.
        Only a persistent session gets notices with QoS 1.
        """
        session, inflight = self.recipient.session, self.recipient.inflight
        notices = session.notices
        while notices.messages:
            topic, value = notices.messages[0]
            topic_name, payload = topic.encode(), value.encode()
            allowed = self.recipient.may_know(log_of_notice(topic_name))
            if allowed is None:
                notices.withhold()
                continue
            if not allowed:
                notices.message_sent()
                continue
            options = session.notice_options(topic_name)
            qos = int(session.persistent and options.qos > 0 and inflight.quota > 1 and inflight.has_capacity)
            is_sent = self.add_message(Message(topic_name, payload, qos, False, b""), options)
            in_window = inflight.limit - inflight.quota
            notices.message_sent(0 if qos and is_sent else in_window + 1)
        if session.persistent:
            session.core.store([*inflight.puts(with_logged=False), session.put()], Durability.FAST)


def send_message(recipient: Recipient, message: Message, options: DeliveryOptions) -> bool:
    """Send one message that no log holds; see `SendBatch.add_message`."""
    send_batch = SendBatch(recipient)
    is_handled = send_batch.add_message(message, options)
    send_batch.flush()
    return is_handled


def send_whole(online: OnlineReader, shared: Slice) -> bool:
    """Send a whole slice at once; return False if it needs `SendBatch.add_slice`, for packet ids or denied messages."""
    _, packets, indexes, denied = shared
    if packets is None or packets.needs_ids or denied:
        return False
    data, payload_bytes = packets.encode(indexes)
    online.recipient.send(data, len(indexes), payload_bytes)
    if not online.has_sent_qos_0:
        online.note_qos_0()
    return True
