"""The notices of lost messages in a packet, and whether a client may get them."""

import json
from typing import NamedTuple

from tests.broker.model import fleet
from tests.harness import packets5


class Notice(NamedTuple):
    log: str | None  # a user property names none
    first: int
    last: int
    reason: str

    def __str__(self):
        return f"{self.reason} {self.first}-{self.last}" + (f" of {self.log}" if self.log else "")


def user_properties(packet, name):
    pairs = packet.all("user_property") if isinstance(packet, packets5.Message) else ()
    return [value for key, value in pairs if key == name]


def notices_in(packet, topic):
    pairs = zip(user_properties(packet, "gap"), user_properties(packet, "gap-reason"), strict=True)
    found = [Notice(None, *map(int, offsets.split("-")), reason) for offsets, reason in pairs]
    if topic.startswith("$gap/"):
        fields = json.loads(packet.payload)
        found.append(Notice(topic.removeprefix("$gap/"), fields["from"], fields["to"], fields["reason"]))
    return found


def check_notice(subscriber, notice, logs):
    """Check that something may really be lost, and that the client may know the topic that the notice names."""
    what = f"{subscriber.name} was told of {notice}"
    if topic := (notice.log or "").partition("/")[2]:
        permissions = {subscription.permission for _, subscription in subscriber.ever_subscribed}
        assert not all(subscriber.is_denied(permission, topic) for permission in permissions), (
            f"denied topic in a notice: {what}"
        )
    if notice.reason == "retention":
        log = logs.get(notice.log)
        is_gone = log is None or notice.last < subscriber.ledger.events.start_of(log)
        assert is_gone or subscriber.ledger.crashes.was_deleted(notice), f"false notice: {what}, which is stored"
        return
    if notice.reason == "skipped":
        skipped = subscriber.skipped | (subscriber.ledger.skipped_jobs if subscriber.name in fleet.WORKERS else set())
        offsets = {offset for log, offset in skipped if notice.log in (None, log)}
        assert notice.first == notice.last in offsets, f"false notice: {what}, which no operator has skipped"
        return
    assert notice.reason == "unclean-stop", f"false notice: {what}"
    sees_offsets = any(subscription.option == "with-offset" for _, subscription in subscriber.ever_subscribed)
    assert sees_offsets or subscriber.ledger.crashes.may_have_lost(notice), (
        f"false notice: {what}, where no crash can have lost a message"
    )
