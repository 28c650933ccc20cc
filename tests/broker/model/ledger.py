"""The model itself: all messages and sessions, and how each event changes what the broker owes them."""

from highway.broker.operations import administration
from highway.storage import Durability
from tests.broker.model import fleet
from tests.broker.model.claims import Claim, Claims

FAST_LOGS = {log for _, log, durability in fleet.ENTRIES if durability == Durability.FAST}


class Ledger:
    def __init__(self, harness):
        self.harness = harness
        self.published = []
        self.subscribers = {}
        self.group = Claims("the group")
        self.denials = set()
        self.notes = []  # for each step, what was published and sent

    def note(self, client, text):
        self.notes[-1].append(f"{client} <- {text}" if client else text)

    def online(self, *names):
        return [one for name, one in self.subscribers.items() if one.peer and (name in names or not names)]

    def _members(self):
        return [one for one in self.subscribers.values() if fleet.SHARE in one.subscriptions]

    def is_stored(self, message):
        log = self.harness.storage.logs.get(message.log)
        return not message.is_lost and log is not None and message.offset >= log.log_start_offset

    def _is_pending(self, message):
        return self.is_stored(message) and message.offset >= self.harness.storage.logs[message.log].high_watermark

    # Events.

    def claim(self, subscriber, message):
        if filters := set(subscriber.matching(message.topic)):
            claims = subscriber.claims_for(message.topic)
            claim = claims.setdefault(message.number, Claim(message, filters, keeps_order=claims is not self.group))
            self._add_options(subscriber, claim)

    def _add_options(self, subscriber, claim):
        matching = subscriber.matching(claim.message.topic)
        claim.rights.update(one.right for one in matching.values())
        for names in (matching.keys(), matching.keys() & claim.filters):
            if names:
                claim.levels.add(min(claim.message.qos, max(matching[name].qos for name in names)))

    def note_former_logs(self):
        """Mark the messages that follow a move, by a change of entries or by `max_logs`."""
        for message in self.published:
            feed = self.harness.broker.logs.feeds.get(message.log)
            message.meets_move |= feed is not None and any(one.end <= message.offset for one in feed.read_first)

    def time_passes(self):
        count = len(self.published)
        for message in self.published:
            if message.precedes > count and not self._is_pending(message):
                message.precedes = count

    def subscribed(self, subscriber, topic_filter, subscription):
        is_new = topic_filter not in subscriber.subscriptions
        subscriber.subscriptions[topic_filter] = subscription
        if is_new and subscription.option == "replay-from":
            self._claim_history(subscriber, topic_filter)
        if topic_filter == fleet.SHARE:
            subscriber.had_shared_qos_2 |= subscription.qos == 2
        elif subscription.option == "replay-from":
            subscriber.retained_owed.clear()
        else:
            self._claim_retained(subscriber, topic_filter)
        for claim in (self.group if topic_filter == fleet.SHARE else subscriber.claims).values():
            self._add_options(subscriber, claim)
        self.waive_denied()

    def _claim_history(self, subscriber, topic_filter):
        for message in self.published:
            if fleet.matches(topic_filter, message.topic):
                subscriber.newest.pop(message.topic, None)
                if before := subscriber.claims.pop(message.number, None):
                    before.waive()
                    if any(exchange.claim is before for exchange in subscriber.exchanges.values()):
                        before.repeats += 1
                if self.is_stored(message):
                    self.claim(subscriber, message)
                if before and before.repeats:  # a copy for the earlier subscription may still come
                    claim = subscriber.claims.setdefault(message.number, before)
                    claim.repeats, claim.keeps_topic_order = before.repeats, False
                    claim.levels |= before.levels
                    claim.rights |= before.rights

    def _claim_retained(self, subscriber, topic_filter):
        subscriber.retained_filters.add(topic_filter)
        for message in self.published:
            if message.retain and not message.is_lost and fleet.matches(topic_filter, message.topic):
                subscriber.retained_owed[message.topic] = message.number
        if subscriber.missed_below is None:
            pending = (message.number for message in self.published if self._is_pending(message))
            subscriber.missed_below = next(pending, len(self.published))

    def unsubscribed(self, subscriber, topic_filter):
        subscriber.subscriptions.pop(topic_filter, None)
        subscriber.retained_owed.clear()
        in_flight = {exchange.claim for exchange in subscriber.exchanges.values()}
        for claim in subscriber.claims.values():
            claim.filters.discard(topic_filter)
            self._add_options(subscriber, claim)
            if not claim.filters:
                claim.waive()
                claim.is_required = claim in in_flight and not claim.message.is_lost  # [MQTT-3.10.4-3]
                claim.needs_notice = False  # no message may follow that could carry it
        self.waive_denied()
        if topic_filter == fleet.SHARE:
            self._left_group()

    def return_to_group(self, worker):
        """Let other members get the QoS 1 messages of an ended session, and not those with QoS 2: [MQTT-4.8.2-5]."""
        for exchange in worker.exchanges.values():
            if exchange.claim and exchange.packet.qos == 1:
                exchange.claim.repeats += 1
        for claim in self.group.waiting():
            if worker.had_shared_qos_2 and 2 in claim.levels:
                claim.waive()
        self._left_group()

    def _left_group(self):
        self._shuffle_group()
        self.waive_denied()
        for claim in self.group.waiting():
            claim.needs_notice &= self.is_stored(claim.message)  # the notice may have left with the member
            if not self._members():
                claim.waive()

    def _shuffle_group(self):
        """Expect no order of the messages so far, because those of one member may go to another one."""
        for claim in self.group.values():
            claim.keeps_topic_order = False

    def waive_denied(self):
        """Waive what the broker may skip now. A subscription that is denied as a whole keeps its messages."""
        for subscriber in self.online() if self.denials else ():
            for topic in [topic for topic in subscriber.retained_owed if subscriber.is_denied("subscribe", topic)]:
                del subscriber.retained_owed[topic]
            for claim in subscriber.claims.waiting():
                topic = claim.message.topic
                if any(subscriber.is_denied(right, topic) for right in claim.rights):
                    claim.keeps_order = False
                    if subscriber.matching(topic).keys() != {topic}:
                        claim.waive()
        for topic in fleet.JOBS:
            denied = [member.is_denied("subscribe", topic) for member in self._members()]
            for worker in [one for one in self.online(*fleet.WORKERS) if one.is_denied("subscribe", topic)]:
                self._shuffle_group()
                for packet_id in worker.exchanges.keys() - worker.in_window:  # it can't get these again, so others may
                    exchange = worker.exchanges[packet_id]
                    if exchange.packet.qos == 1 and exchange.claim and exchange.claim.message.topic == topic:
                        exchange.claim.repeats = max(exchange.claim.repeats, 1)
                    elif exchange.claim and exchange.claim.message.topic == topic:
                        exchange.claim.waive()  # with QoS 2 they may not, because it may have arrived: [MQTT-4.8.2-4]
            if any(denied) and all(denied):
                for claim in [claim for claim in self.group.waiting() if claim.message.topic == topic]:
                    claim.waive()

    def interrupt(self, subscriber):
        if not self.harness.is_idle():
            subscriber.claims.interrupted(has_retained_qos_2=self._is_owed_retained_qos_2(subscriber))
            if subscriber.had_shared_qos_2:
                self.group.interrupted()

    def _is_owed_retained_qos_2(self, subscriber):
        topics = [topic for topic, number in subscriber.retained_owed.items() if self.published[number].qos == 2]
        return any(one.qos == 2 for topic in topics for one in subscriber.matching(topic).values())

    def stopping(self):
        self._stored_at_stop = set(filter(self.is_stored, self.published))
        self._pending_at_stop = set(filter(self._is_pending, self.published))
        self.look_at_gaps()
        for subscriber in self.online():
            self.interrupt(subscriber)

    def crashed(self):
        for message in [one for one in self.published if not one.is_lost]:
            log = self.harness.storage.logs.get(message.log)
            if log is None:  # retention has removed it, or it was too new
                message.is_lost = message in self._pending_at_stop
            else:
                is_in_gap = any(gap.from_offset <= message.offset < gap.to_offset for gap in log.gaps)
                message.is_lost = is_in_gap or message.offset >= log.log_end_offset
            message.is_lost &= message in self._stored_at_stop
            is_promised = message.is_acknowledged and message.log not in FAST_LOGS
            assert not (message.is_lost and is_promised), f"not durable: {message}"
        self.group.crashed()
        self._shuffle_group()
        for subscriber in self.subscribers.values():
            subscriber.claims.crashed()
            subscriber.exchanges = {key: one for key, one in subscriber.exchanges.items() if one.packet.qos == 2}
            subscriber.retained_owed.clear()
            subscriber.missed_below = subscriber.overtaken_below = 0

    # Checks.

    def check_complete(self, claims, is_denied):
        for claim in claims.waiting():
            message = claim.message
            may_wait = self._is_pending(message) or any(is_denied(right, message.topic) for right in claim.rights)
            assert may_wait or not self.is_stored(message), f"missing: {claims.name} did not get {message}"

    def check_retained(self, subscriber):
        for topic, number in subscriber.retained_owed.items():
            # A value that is newer than the SUBSCRIBE comes from the log, or is reported as missed.
            newer = [one for one in self.published[number + 1 :] if one.retain and one.topic == topic]
            assert newer, f"retained missing: {subscriber.name} did not get {self.published[number]}"

    def look_at_gaps(self):
        for name, subscriber in self.subscribers.items():
            detail = administration.session_detail(administration.session_of(self.harness.broker, name))
            gaps = {(gap["log"], gap["from"], gap["to"]) for gap in detail["missed"]}
            subscriber.claims.shown_gaps |= gaps
            if name in fleet.WORKERS:
                self.group.shown_gaps |= gaps
