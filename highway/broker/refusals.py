"""A client's refused request, as the device list shows it."""

import enum
from typing import NamedTuple

from highway.foundations.token_texts import hide_tokens


class RefusalKind(enum.StrEnum):
    """What was refused. The values are stored, and sent to other nodes."""

    LOGIN = "login"  # a connection was refused, or closed for a ban. A later login shows that the cause is gone
    SUBSCRIPTION = "subscription"
    DENIAL = "denial"  # the configuration denies all of the client's messages on a topic
    OTHER = "other"  # it may strike only some messages


class Refusal(NamedTuple):
    """The most recent refusal of a client's request. The client id may be unauthenticated.

    The fields are sent to other nodes in this order. A stored refusal may have only the first four: see
    `upgrades.refusal_of`.
    """

    when_ms: int
    reason: str  # for people
    peer: str
    has_logged_in: bool = False  # whether the client has logged in since
    kind: RefusalKind = RefusalKind.OTHER
    topic: str = ""  # the only topic that the refusal affects; "" if there is none
    banned_user: str = ""  # the user of a client that a ban has stopped, be it of the user or not

    def concerns(self, topic_name: bytes) -> bool:
        """Return whether the refusal affects the client's messages on a topic, as a refused login does for all topics."""
        return self.kind is not RefusalKind.SUBSCRIPTION and self.topic.encode() in (b"", topic_name)


def refusal_reason(what: str, user: str, topic_name: bytes | None) -> str:
    """Return the reason for a refusal, with the user name by which an operator can search for it."""
    who = f" (user {hide_tokens(user)!r})" if user else ""
    where = "" if topic_name is None else f": topic {topic_name.decode(errors='replace')!r}"
    return f"{what}{who}{where}"
