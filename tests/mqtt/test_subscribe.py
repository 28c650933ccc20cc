import pytest

from highway.errors import ProtocolError
from highway.mqtt import Properties, SubackPacket, SubscribePacket, Subscription, UnsubackPacket, UnsubscribePacket
from highway.mqtt.packets import decode_packet


@pytest.mark.parametrize(
    ("subscription", "options"),
    [
        (Subscription(b"a", 2), 0x02),
        (Subscription(b"a", 1, no_local=True), 0x05),
        (Subscription(b"a", 0, retain_as_published=True), 0x08),
        (Subscription(b"a", 2, no_local=True, retain_as_published=True, retain_handling=2), 0x2E),
    ],
)
def test_subscription_options_are_decoded(subscription, options):
    assert subscription.options == options
    packet = SubscribePacket(1, [subscription])
    assert packet.encode(5)[-1] == options
    assert decode_packet(packet.encode(5), 5) == packet
    assert packet.encode(4)[-1] == subscription.qos


def test_suback_has_one_failure_code_before_mqtt_5():
    packet = SubackPacket(7, [0, 2, 0x8F, 0x97])
    assert packet.encode(4).hex() == "900600070002 8080".replace(" ", "")
    assert packet.encode(5).hex() == "9007000700 00028f97".replace(" ", "")


def test_reason_strings_are_encoded_only_for_mqtt_5():
    packet = SubackPacket(7, [0x8F], Properties({0x1F: "no offset 9"}))
    assert packet.encode(4).hex() == "9003000780"
    assert decode_packet(packet.encode(5), 5).properties.reason_string == "no offset 9"


def test_unsuback_is_encoded_for_each_version():
    packet = UnsubackPacket(7, [0, 0x11])
    assert packet.encode(4).hex() == "b0020007"
    assert decode_packet(packet.encode(5), 5) == packet


def test_a_large_subscribe_can_be_encoded_and_decoded():
    filters = [b"sensor/%d/+" % number for number in range(500)]
    packet = SubscribePacket(65_535, [Subscription(one, 1) for one in filters])
    assert decode_packet(packet.encode(4), 4) == packet
    again = UnsubscribePacket(65_535, filters)
    assert decode_packet(again.encode(4), 4) == again


@pytest.mark.slow
@pytest.mark.parametrize("kind", [SubscribePacket, UnsubscribePacket])
def test_a_packet_has_at_most_10_000_topic_filters(kind):
    one = Subscription(b"a") if kind is SubscribePacket else b"a"
    assert decode_packet(kind(1, [one] * 10_000).encode(5), 5)
    with pytest.raises(ProtocolError, match="more than 10000 topic filters") as caught:
        decode_packet(kind(1, [one] * 10_001).encode(5), 5)
    assert caught.value.reason_code == 0x97
