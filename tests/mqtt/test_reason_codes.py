import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.reasoncodes import ReasonCode as PahoReasonCode

from highway.mqtt import ConnackPacket, PacketType, ReasonCode
from highway.mqtt.reason_codes import REASON_CODES


@pytest.mark.parametrize("packet", REASON_CODES)
def test_the_reason_codes_of_each_packet_agree_with_paho(packet):
    known = set()
    for value in range(256):
        try:
            PahoReasonCode(int(packet), identifier=value)
        except KeyError, ValueError:
            continue
        known.add(value)
    assert REASON_CODES[packet] ^ known == DIFFERENCES.get(packet, set())


# paho lacks 0x99 for CONNACK, which table 3-1 lists.
DIFFERENCES = {PacketType.CONNACK: {0x99}}


def test_every_reason_code_belongs_to_a_packet():
    carried = set().union(*REASON_CODES.values())
    assert carried == {int(code) for code in ReasonCode}
    assert PacketTypes.CONNACK == PacketType.CONNACK


@pytest.mark.parametrize(
    ("reason_code", "return_code"),
    [(0x00, 0), (0x84, 1), (0x85, 2), (0x88, 3), (0x86, 4), (0x87, 5), (0x97, 3), (0x8A, 5), (0x80, 3)],
)
def test_connack_codes_are_translated_before_mqtt_5(reason_code, return_code):
    assert ConnackPacket(reason_code=reason_code).encode(4)[3] == return_code
