"""Wait for what a SUBSCRIBE needs, which is plugin decisions and log state, and then start its operation."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from highway.broker.access.authorisation import Permissions, Question
from highway.broker.core import Core
from highway.broker.extensions.bridge_properties import BridgeKind
from highway.broker.extensions.replay_requests import NO_OPTIONS, options_of
from highway.broker.logs.feed import Feed
from highway.broker.logs.router import Router
from highway.broker.sessions.recipient import Recipient
from highway.broker.sessions.session import Session
from highway.broker.special_topics import NOTICE_TOPICS
from highway.errors import ProtocolError, StorageError
from highway.foundations.coroutines import answer_to, wait_for
from highway.mqtt import ReasonCode, SubscribePacket
from highway.storage import BALANCED

from .admission import Admission
from .all_sessions import Sessions
from .bridge_bookmarks import Resumption
from .client import Client
from .subscribe_operation import SubscribeOperation, parse_filter

# Maximum number of filters in one SUBSCRIBE that need a plugin's decision.
MAX_QUESTIONS = 1000


class SubscribeWaits:
    """Takes each SUBSCRIBE that the fast path of `subscribe.py` can't answer at once."""

    def __init__(self, core: Core, router: Router, sessions: Sessions, admission: Admission) -> None:
        self._core = core
        self._router = router
        self._sessions = sessions
        self._admission = admission

    async def subscribe(
        self,
        client: Client,
        recipient: Recipient,
        packet: SubscribePacket,
        grant_if_unchanged: Callable[[], bool] | None,
    ) -> None:
        """Start handling a SUBSCRIBE. The client's next packets wait for this coroutine, but not for the SUBACK.

        `grant_if_unchanged` is the fast path, unless the caller has already tried it.
        """
        core = self._core
        timed_out = frozenset[Question]()
        while (permissions := recipient.permissions) is not None and permissions.has_authoriser:
            questions = _open_questions(packet, permissions, core.clock.now_ms())
            questions = [question for question in questions if question not in timed_out]
            if not questions:
                break
            if len(questions) > MAX_QUESTIONS:
                why = f"a SUBSCRIBE has {len(questions)} filters for plugins to decide, the limit is {MAX_QUESTIONS}"
                client.refuse_packet(why, ReasonCode.QUOTA_EXCEEDED)
                return
            timed_out |= await permissions.decide(questions)

        if grant_if_unchanged is not None and grant_if_unchanged():
            return

        resumption = None
        if recipient.bridge >= BridgeKind.BOOKMARKING:
            accepts_anonymous = self._admission.authenticator.accepts_anonymous
            resumption = Resumption(recipient, packet, accepts_anonymous=accepts_anonymous)
        operation = SubscribeOperation(
            client, recipient, packet, core, self._router, self._sessions, resumption, timed_out
        )
        for feed in self._unknown_logs(recipient.session, packet):
            if not feed.is_known:
                await wait_for(feed.when_known)
        if core.peers.may_publish:
            # Wait until earlier messages are stored, because in a cluster their offsets are unknown until then.
            _: StorageError | None = await answer_to(partial(core.storage.after, BALANCED))
        await operation.start()

    def _unknown_logs(self, session: Session, packet: SubscribePacket) -> list[Feed]:
        """Return the delayed logs of a SUBSCRIBE whose `visible_end` hasn't been determined since startup."""
        logs, now_ms = self._router.logs, self._core.clock.now_ms()
        if not logs.has_unknown_ends:
            return []
        found: list[Feed] = []
        for request in packet.subscriptions:
            with suppress(ProtocolError):  # the filter will be refused
                _, _, question = parse_filter(request.topic_filter, NO_OPTIONS, None, now_ms)
                found += logs.holding([question.topic])
            # An existing subscription may also read the former logs of its topics.
            if reader := session.subscriptions.reader_of(request.topic_filter):
                found += logs.read_by(reader.subscriptions[request.topic_filter])
        return [feed for feed in found if not feed.is_known]


def _open_questions(packet: SubscribePacket, permissions: Permissions, now_ms: int) -> list[Question]:
    """Return the permission checks that a SUBSCRIBE needs, and that plugins haven't answered yet."""
    questions: list[Question] = []
    for request in packet.subscriptions:
        with suppress(ProtocolError):  # the filter will be refused
            options = options_of(packet.properties, now_ms)
            _, _, question = parse_filter(request.topic_filter, options, permissions, now_ms)
            if not request.topic_filter.startswith(NOTICE_TOPICS) and permissions.answer(question) is None:
                questions.append(question)
    return questions
