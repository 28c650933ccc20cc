"""paho's client, with a fix for refused QoS 2 messages.

paho 2.1 and 2.2 ignore the reason code of a PUBREC, send PUBREL, and report the PUBCOMP as a success. No callback or
log line has that code, so this module uses paho's private names. `test_broker_limits.py` fails if they change.
"""

from paho.mqtt.client import Client
from paho.mqtt.enums import MQTTErrorCode
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

_FIRST_FAILURE = 0x80  # reason codes from here on are refusals


class PahoClient(Client):
    """Passes a PUBREC's refusal to `on_publish`, and ends that exchange without a PUBREL: 5.0 [MQTT-4.3.3-4]."""

    def close(self) -> None:
        """Close the connection, and the socket pair of `loop`, which paho leaves to the garbage collector."""
        self._reset_sockets()

    def _handle_pubrec(self) -> MQTTErrorCode:
        body = self._in_packet["packet"]
        packet_id = int.from_bytes(body[:2], "big")
        code = body[2] if len(body) > 2 else 0
        if code < _FIRST_FAILURE or packet_id not in self._out_messages:
            return super()._handle_pubrec()
        reason = ReasonCode(PacketTypes.PUBREC, identifier=code)
        properties = Properties(PacketTypes.PUBREC)  # type: ignore[no-untyped-call]
        return self._do_on_publish(packet_id, reason, properties)
