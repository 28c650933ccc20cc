from highway.mqtt import PINGREQ, PINGRESP, DisconnectPacket, PingreqPacket, Properties, ReasonCode
from highway.mqtt.packets import PingrespPacket, decode_packet


def test_pings_can_be_decoded_and_encoded():
    assert PingreqPacket().encode(4) == PINGREQ
    assert PingrespPacket().encode(5) == PINGRESP
    assert decode_packet(PINGRESP, 4) == PingrespPacket()


def test_a_disconnect_without_a_reason_code_can_be_decoded():
    assert DisconnectPacket().encode(5).hex() == "e000"
    assert DisconnectPacket(ReasonCode.SESSION_TAKEN_OVER).encode(5).hex() == "e0018e"
    assert DisconnectPacket(ReasonCode.SESSION_TAKEN_OVER).encode(4).hex() == "e000"
    assert DisconnectPacket(0, Properties({0x1F: "bye"})).encode(5).hex() == "e008 00 06 1f 0003 627965".replace(
        " ", ""
    )
