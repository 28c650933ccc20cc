"""The ways in which a connected MQTT client can read or write.

No attempt waits for a time to pass. To show that a message doesn't come, it sends a mark the same way, on a topic that
everyone may use, and waits for the mark.
"""

from dataclasses import dataclass

from tests.server.doors.office import Office, new_payload

# The prefixes of the subscriptions that a client makes before its access is taken away.
SUBSCRIPTIONS = {"subscription": "", "shared subscription": "$share/{client_id}/", "running replay": "$replay/latest/"}
# What a client can ask for at any time.
REQUESTS = (
    "retained message",
    "replay",
    "replay with offsets",
    "range",
    "mailbox",
    "fetch",
    "fetch by request",
    "publish",
)


@dataclass(frozen=True)
class Target:
    """The topics that one client id tries, and the retained message that is stored for its visitor."""

    office: Office
    client_id: str
    owner: str
    stored_topic: str
    stored_payload: bytes
    stored_offset: int

    def private(self, area, leaf):
        return f"{area}/{self.client_id}/{self.owner}/{leaf}"

    def mark(self, area, leaf):
        return f"{area}/{self.client_id}/marks/{leaf}"


def subscribe(client, target):
    filters = [
        (prefix.format(client_id=target.client_id) + topic, 1)
        for name, prefix in SUBSCRIPTIONS.items()
        for topic in (target.private("live", name), target.mark("live", name))
    ]
    assert client.subscribe(*filters) == [1] * len(filters)


def publish_for_subscriptions(target):
    return {name: target.office.publish(target.private("live", name)) for name in SUBSCRIPTIONS}


def receive(client, target, payloads):
    """Return the names of the subscriptions that deliver their payloads."""
    seen = set()
    for _ in range(2):  # subscriptions that catch up take turns, so the first marks may overtake a payload
        marks = {target.office.publish(target.mark("live", name)) for name in SUBSCRIPTIONS}
        while not marks <= seen:
            seen.add(client.message().payload)
    return {name for name, payload in payloads.items() if payload in seen}


def _read(client, wanted):
    """Subscribe to some filters at once, and return the names of those that are answered.

    `wanted` has a filter, the topic of its answer and a part of the payload, by name.
    """
    filters = [topic_filter for topic_filter, _, _ in wanted.values()]
    codes = client.subscribe(*((one, 1) for one in filters))
    granted = {name for name, code in zip(wanted, codes, strict=True) if code < 0x80}
    messages = [] if len(granted) == len(wanted) else client.waiting_messages()
    while not granted <= _answered(wanted, messages):
        messages.append(client.message())
    client.unsubscribe(*filters)
    return _answered(wanted, messages)


def _answered(wanted, messages):
    return {
        name
        for name, (_, topic, part) in wanted.items()
        if any(message.topic == topic and part in message.payload for message in messages)
    }


def _read_stored(client, target):
    topic, payload, offset = target.stored_topic, target.stored_payload, target.stored_offset
    command_topic = target.private("commands", "valve")
    subscriptions = {
        "retained message": (topic, topic, payload),
        "replay": (f"$replay/{offset}/{topic}", f"$replay/{offset}/{topic}", payload),
        "replay with offsets": (f"$log/{offset}/+/{topic}", f"$log/{offset}/{offset}/{topic}", payload),
        "range": (f"$range/{topic}", f"$range/{topic}", b"high_watermark"),
        "mailbox": (command_topic, command_topic, target.office.publish(command_topic)),
    }
    answered = _read(client, subscriptions)
    # Unlike a replay, a fetch doesn't wait until the message has reached the client's node.
    fetch = f"$fetch/{offset}/{topic}"
    return answered | _read(client, {"fetch": (fetch, fetch, payload)})


def _fetches_by_request(client, target):
    answers = target.mark("answers", "fetch")
    assert client.subscribe((answers, 1)) == [1]
    request = f"$fetch/{target.stored_offset}/{target.stored_topic}"
    if client.publish(request, b"", response_topic=answers) >= 0x80:
        return any(message.topic == answers for message in client.waiting_messages())
    while (message := client.message()).topic != answers:
        pass
    return message.payload == target.stored_payload


def _publishes(client, target):
    payload, mark = new_payload(), new_payload()
    client.publish(target.private("written", "message"), payload)
    client.publish(target.mark("written", "message"), mark)
    target.office.wait_for(mark)
    return payload in target.office.seen


def request_all(client, target):
    """Return the names of the REQUESTS that succeed."""
    succeeded = _read_stored(client, target)
    if _fetches_by_request(client, target):
        succeeded.add("fetch by request")
    if _publishes(client, target):
        succeeded.add("publish")
    return succeeded
