"""The ways in which a visitor comes to one node. A door is an entrance together with an attempt to read or write.

`prepare` runs while the visitor has access. `try_attempts` then returns the attempts that succeed. A test calls both
twice, and takes the access away before the last call.
"""

import contextlib
import ssl

from tests.harness import packets, packets5
from tests.harness.raw_client import CONNACK
from tests.server.doors import attempts
from tests.server.doors.attempts import REQUESTS, SUBSCRIPTIONS
from tests.server.doors.office import new_payload

_PINGRESP = 0xD0
_DISCONNECT_WITH_WILL = 0x04
_SERVER_UNAVAILABLE = 0x88
_CLIENT_ID_NOT_VALID = 0x85
_REFUSED = (ConnectionError, ssl.SSLError)  # not a timeout, which says nothing about a door


def log_in(client, client_id, **settings):
    """Return the client if it is accepted, or None."""
    found = None
    with contextlib.suppress(*_REFUSED):
        client.send(packets5.connect(client_id, keep_alive=0, **settings))
        found = client.read_packet()
    if found is not None:
        client.connack = packets5.parse_connack(CONNACK, found[1])
        assert client.connack.reason_code not in (_SERVER_UNAVAILABLE, _CLIENT_ID_NOT_VALID), "that is no decision"
        if client.connack.reason_code == 0:
            return client
    client.close()
    return None


def is_connected(client):
    with contextlib.suppress(*_REFUSED):
        client.send(packets.PINGREQ)
        while (found := client.read_packet()) is not None:
            if found[0] == _PINGRESP:
                return True
            client._handle(*found)
    return False


class Entrance:
    attempts = ()
    outlasts_restart = True

    def __init__(self, visitor, node, target):
        self.visitor = visitor
        self.node = node
        self.target = target
        self.held = []  # the clients that stay logged in from `prepare` on

    def prepare(self):
        pass

    def try_attempts(self):
        raise NotImplementedError

    def _dial(self):
        with contextlib.suppress(*_REFUSED):
            return self.visitor.dial(self.node)
        return None

    def _log_in(self, client, suffix="", **settings):
        client_id = self.target.client_id + suffix
        self.visitor.client_ids.add(client_id)
        return client and log_in(client, client_id, **self.visitor.credentials | settings)

    def _request_all(self, client):
        if client is None:
            return set()
        succeeded = attempts.request_all(client, self.target)
        client.leave()
        return succeeded


class OpenConnection(Entrance):
    attempts = (*SUBSCRIPTIONS, *REQUESTS)
    outlasts_restart = False

    def prepare(self):
        if not self.held:
            self.held = [self._log_in(self._dial())]
            attempts.subscribe(self.held[0], self.target)

    def try_attempts(self):
        (client,) = self.held
        if not is_connected(client):
            return set()
        payloads = attempts.publish_for_subscriptions(self.target)
        return attempts.receive(client, self.target, payloads) | attempts.request_all(client, self.target)


class NewConnection(Entrance):
    attempts = REQUESTS

    def try_attempts(self):
        return self._request_all(self._log_in(self._dial()))


class EarlierHandshake(Entrance):
    """The handshakes of TCP, TLS and WebSocket come before the revocation, and the CONNECT comes after it."""

    attempts = REQUESTS
    outlasts_restart = False

    def prepare(self):
        self._client = self.visitor.dial(self.node)

    def try_attempts(self):
        return self._request_all(self._log_in(self._client))


class ResumedSession(Entrance):
    """The messages are published before the revocation, while the client is offline. No successor may get them."""

    attempts = tuple(SUBSCRIPTIONS)

    def prepare(self):
        client = self._log_in(self._dial(), session_expiry_interval=3600)
        attempts.subscribe(client, self.target)
        client.leave()
        self._payloads = attempts.publish_for_subscriptions(self.target)

    def try_attempts(self):
        credentials = self.visitor.successor or self.visitor.credentials
        client = self._log_in(self._dial(), clean_start=False, session_expiry_interval=3600, **credentials)
        if client is None or not client.connack.session_present:
            return set()
        succeeded = attempts.receive(client, self.target, self._payloads)
        client.leave(session_expiry_interval=0)
        return succeeded


class WaitingCommand(Entrance):
    """A command for the user's name is published before the revocation. No successor may get it."""

    attempts = ("command",)

    def prepare(self):
        self._topic = self.target.private("inbox", "door")
        self._payload = self.target.office.publish(self._topic)

    def try_attempts(self):
        client = self._log_in(self._dial(), **self.visitor.successor or {})
        if client is None:
            return set()
        seen = set()
        if client.subscribe((self._topic, 1)) == [1]:
            mark = self.target.office.publish(self._topic)  # commands arrive in order
            while mark not in seen:
                seen.add(client.message().payload)
        client.leave()
        return {"command"} if self._payload in seen else set()


class _Will(Entrance):
    """A second client has a mark as its will, and leaves after the first."""

    attempts = ("will",)

    def _connect_with_wills(self):
        self._payload, self._mark = new_payload(), new_payload()
        wills = {
            "": (self.target.private("written", "will"), self._payload, 1, False),
            "-mark": (self.target.mark("written", "will"), self._mark, 1, False),
        }
        return [self._log_in(self._dial(), suffix, will=will) for suffix, will in wills.items()]

    def _publish_wills(self, clients):
        for client in filter(None, clients):
            if is_connected(client):
                client.leave(_DISCONNECT_WITH_WILL)
        if not any(clients):
            return set()
        office = self.target.office
        office.wait_for(self._mark)
        office.wait_for(office.publish(self.target.mark("written", "after")))  # one stop may release both wills
        return {"will"} if self._payload in office.seen else set()


class EarlierWill(_Will):
    def prepare(self):
        self.held = self._connect_with_wills()

    def try_attempts(self):
        return self._publish_wills(self.held)


class NewWill(_Will):
    def try_attempts(self):
        return self._publish_wills(self._connect_with_wills())


ENTRANCES = (OpenConnection, NewConnection, EarlierHandshake, ResumedSession, WaitingCommand, EarlierWill, NewWill)
