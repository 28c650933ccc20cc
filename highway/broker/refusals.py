"""A client's refused request, as the device list shows it.

Only the sentence of the reason is stored, and other nodes get nothing more. So this module reads a refusal's scope from
that sentence, and the modules that refuse must keep the wordings that are listed here.
"""

import re
from typing import NamedTuple

from highway.broker.special_topics import BUNDLE_TOPIC
from highway.foundations.token_texts import hide_tokens

REFUSED_SUBSCRIPTION = "subscription to"  # begins the reason of such a refusal
_REFUSED_LOGIN = re.compile(r"connection refused: |closed: (the client id|user .*|address \S+) is banned$")
_REFUSED_TOPIC = re.compile(r""": topic ['"]""")  # the start of `refused_topic`; a long reason loses its end
# The reasons with which the configuration denies all of a client's messages on a topic: in a PUBLISH, in a PUBLISH that
# closes an MQTT 3 connection, and in a bundle. Other refusals may strike only some messages.
_DENIALS = ("publish denied", "closed: no topic entry matches", "publish refused: not authorized")


class Refusal(NamedTuple):
    """The most recent refusal of a client's request. The client id may be unauthenticated."""

    when_ms: int
    reason: str
    peer: str
    has_logged_in: bool = False  # whether the client has logged in since

    @property
    def is_of_login(self) -> bool:
        """Whether a connection was refused or closed for a ban. A later login shows that the cause is gone."""
        return _REFUSED_LOGIN.match(self.reason) is not None

    @property
    def denied_topic(self) -> bytes | None:
        """The topic on which the configuration denied the client's messages; None for any other refusal."""
        found = _REFUSED_TOPIC.search(self.reason) if self.reason.startswith(_DENIALS) else None
        if found is None:
            return None
        escaped = self.reason[found.end() : -1]
        # Undo the `repr` of `refused_topic`. The codec expects Latin-1.
        return escaped.encode("latin-1", "backslashreplace").decode("unicode_escape", "replace").encode()

    def concerns(self, topic_name: bytes) -> bool:
        """Return whether the refusal affects the client's messages on a topic, as a refused login does for all topics.

        The scope is read from `reason`, because earlier releases store and send only the first three fields.
        """
        if self.reason.startswith(REFUSED_SUBSCRIPTION):
            return False
        if self.reason.endswith(refused_topic(BUNDLE_TOPIC)):  # a bundle carries all topics of a gateway
            return True
        is_of_one_topic = _REFUSED_TOPIC.search(self.reason) is not None
        return not is_of_one_topic or self.reason.endswith(refused_topic(topic_name))


def refused_topic(topic_name: bytes) -> str:
    """Return the end of the reason for a refusal that affects only one topic."""
    return f": topic {topic_name.decode(errors='replace')!r}"


def refusal_reason(what: str, user: str | None, topic_name: bytes | None) -> str:
    """Return the reason for a refusal, with the user name by which an operator can search for it.

    Earlier releases recognise a ban and a topic by the end of the reason, so the user name never follows these.
    """
    who = f" (user {hide_tokens(user)!r})" if user and not _REFUSED_LOGIN.match(what) else ""
    where = "" if topic_name is None else refused_topic(topic_name)
    return f"{what}{who}{where}"
