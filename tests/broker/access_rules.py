"""Access rules, and a client that may do everything."""

from highway.broker.access.authorisation import AclRule, Permission
from tests.broker.harness import BrokerHarness, FakeClient
from tests.harness import packets

NOT_AUTHORIZED = 0x87
EVERYTHING = frozenset(Permission)


def rule(what: str, topic_filter: str, *words: str, user: str | None = None, client: str | None = None) -> AclRule:
    """Return a rule; `what` is "allow" or "deny". Without `words` it applies to all permissions."""
    permissions = frozenset(Permission[word.upper()] for word in words) or EVERYTHING
    return AclRule(what == "allow", permissions, topic_filter.encode(), user, client)


ALL_OF_OPS = rule("allow", "#", client="ops")


def ops(harness: BrokerHarness, data: bytes = b"") -> FakeClient:
    """Let the client that may do everything send data."""
    return harness.connect("ops").send(data)


def publish(harness: BrokerHarness, topic: str, payload: bytes = b"x", *, retain: bool = False, qos: int = 1) -> None:
    ops(harness, packets.publish(topic, payload, qos=qos, packet_id=1, retain=retain))
