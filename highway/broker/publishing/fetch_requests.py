"""Answer `$fetch/<offset>/<topic>` as an MQTT 5 request: the reply is one message on the Response Topic.

The reply has the stored payload and properties, the Correlation Data of the request, and the user properties `status`
(OK, OFFSET_NOT_FOUND, OFFSET_GAP, OFFSET_CORRUPT, UNREADABLE), `offset`, `timestamp`, `log-start` and `high-watermark`.
Replies are not stored in a log.
"""

from collections.abc import Callable, Collection
from functools import partial

from highway.broker.access.authorisation import Permission, Permissions
from highway.broker.core import Core
from highway.broker.extensions.replay_requests import LogRequest, parse_special
from highway.broker.logs.feed import Feed
from highway.broker.logs.router import Router
from highway.broker.lookups import let_others_run
from highway.broker.message import Message, without_publisher
from highway.broker.sessions.recipient import Recipient
from highway.errors import OffsetError, OffsetNotFoundError, ProtocolError, StorageError
from highway.foundations.coroutines import answer_to
from highway.foundations.record_fields import COMMIT_MS, PAYLOAD, PROPERTIES, TOPIC
from highway.mqtt import PacketType, Properties, PublishPacket, encode_properties, publish_properties
from highway.storage import Record

OK = "OK"
UNREADABLE = "UNREADABLE"  # the log can't be read now; the same request may succeed later


async def fetch(feeds: Collection[Feed], request: LogRequest) -> Record:
    """Return the requested message. Run this with `turns.Lookups`. Raises StorageError if it does not exist.

    `feeds` are all logs that may hold the topic. The offsets of a topic always increase, even across logs, so at most
    one of the logs has a message on the topic at an offset.
    """
    await let_others_run()
    offset, (start, end) = request.start.value, reach(feeds)
    error: StorageError = OffsetNotFoundError(request.topic_filter.decode(), offset, start, end)
    for feed in feeds:
        if not feed.log.log_start_offset <= offset < feed.visible_end:
            continue
        record: Record | StorageError = await answer_to(partial(feed.log.fetch, offset))
        if not isinstance(record, StorageError):
            if record[TOPIC] == request.topic_filter:
                return without_publisher(record)
        elif isinstance(error, OffsetError):
            error = record  # a read error outranks "not found", because the unreadable log may have the message
    try:
        raise error
    finally:
        error = record = None  # type: ignore[assignment]  # break the reference cycle through the traceback


def reach(feeds: Collection[Feed]) -> tuple[int, int]:
    """Return (lowest offset, offset after the last visible message) of several logs together."""
    return min(feed.log.log_start_offset for feed in feeds), max(feed.visible_end for feed in feeds)


class Fetcher:
    """Answers the `$fetch` requests of all clients."""

    def __init__(self, core: Core, router: Router, reply: Callable[[Message], None]) -> None:
        self._core = core
        self._router = router
        self._reply = reply

    def _request_of(self, packet: PublishPacket) -> tuple[LogRequest, Properties, bytes] | None:
        """Return (request, properties, Response Topic) of a PUBLISH to `$fetch/...`, or None if it is no valid request.

        A reserved topic such as `$SYS/...` is not a valid Response Topic, because clients can't publish there.
        """
        asked = publish_properties(packet.properties) if packet.properties else None
        if asked is None or asked.response_topic is None:
            return None
        if self._core.settings.is_brokers_own(asked.response_topic) or self._router.exceeded_by(asked.response_topic):
            return None
        try:
            special = parse_special(packet.topic_name, self._core.clock.now_ms())
        except ProtocolError:
            return None
        return None if special is None else (special, asked, asked.response_topic)

    def may_fetch(self, packet: PublishPacket, permissions: Permissions) -> bool:
        """Return whether a client may make a `$fetch` request.

        An invalid request gives True, because it gets no reply. Raises Undecided like `Permissions.may`.
        """
        request = self._request_of(packet)
        if request is None:
            return True
        # The client causes the reply, so it needs permission to publish on the Response Topic.
        return permissions.may(Permission.FETCH, request[0].topic_filter) and permissions.may(
            Permission.PUBLISH, request[2]
        )

    def answer(self, packet: PublishPacket, publisher: Recipient) -> bool:
        """Answer a request, which `may_fetch` has allowed; return False if the PUBLISH is no valid request."""
        request = self._request_of(packet)
        if request is None:
            return False
        special, asked, topic_name = request
        core, feeds = self._core, self._router.logs.holding([special.topic_filter])

        def fetched(outcome: Record | Exception | None) -> None:
            if outcome is None:
                return  # the client has disconnected
            record = None if isinstance(outcome, Exception) else outcome
            failure = outcome.status if isinstance(outcome, OffsetError) else UNREADABLE
            status = OK if record else failure
            core.counters.offset_not_found += status not in (OK, UNREADABLE)
            properties = self._properties(asked, status, special.start.value, feeds, record)
            payload = b"" if record is None else record[PAYLOAD]
            self._reply(Message(topic_name, payload, packet.qos, False, properties, core.storage.time.now_ms()))

        if all(special.start.value >= feed.visible_end for feed in feeds):
            fetched(OffsetNotFoundError("", special.start.value, 0, 0))
        elif core.lookups.waiting(publisher) >= core.settings.max_subscriptions:
            core.counters.limited["max_subscriptions"] += 1
            fetched(StorageError("too many requests are waiting"))
        else:
            core.lookups.run(publisher, partial(fetch, feeds, special), fetched)
        return True

    def _properties(
        self, asked: Properties, status: str, offset: int, feeds: Collection[Feed], record: Record | None
    ) -> bytes:
        """Return the properties of a reply."""
        properties = publish_properties(b"" if record is None else record[PROPERTIES])
        properties.correlation_data = asked.correlation_data
        properties.response_topic = None
        if properties.message_expiry_interval == 0:  # the message was stored as expired, but the reply must arrive
            properties.message_expiry_interval = None
        user_properties = {"status": status, "offset": str(offset)}
        if record is not None:
            user_properties["timestamp"] = str(self._core.storage.time.wall_ms(record[COMMIT_MS]))
        if feeds:
            start, end = reach(feeds)
            user_properties["log-start"], user_properties["high-watermark"] = str(start), str(end)
        for name, value in user_properties.items():
            properties.add_user_property(name, value)
        return encode_properties(properties, PacketType.PUBLISH)
