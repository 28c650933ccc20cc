"""A client may acknowledge, after a crash, what it received before."""

import pytest

from tests.harness import packets


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("crashes", [1, 2])
def test_an_acknowledgement_from_before_a_crash_acknowledges_no_other_message(harness, qos, crashes):
    def publish(*payloads, qos=1):
        for number, payload in enumerate(payloads, 1):
            harness.connect("sensor").send(packets.publish("tank", payload, qos=qos, packet_id=number))

    harness.connect("service", clean=False).send(packets.subscribe(1, ("tank", 2))).drop()
    late = []
    for _ in range(crashes):
        service = harness.connect("service", clean=False)
        publish(b"done", b"done", b"done", b"done")
        service.drain()
        publish(b"first", qos=qos)
        publish(b"old", b"old", b"old")
        late += [message.packet_id for message in service.messages() if message.qos == 1]
        harness.advance(3)
        harness.kill()
    publish(b"new 1", b"new 2", b"new 3")
    service = harness.connect("service", clean=False)
    sent = {message.packet_id for message in service.messages() if message.payload.startswith(b"new")}
    assert late
    assert len(sent) == 3
    assert sent.isdisjoint(late)
