"""The client side of MQTT over WebSocket. Only a bridge that uses it imports this module, which saves memory."""

from websockets.client import ClientProtocol as WebSocketProtocol
from websockets.exceptions import InvalidStatus
from websockets.frames import Frame, Opcode
from websockets.protocol import State
from websockets.typing import Subprotocol
from websockets.uri import WebSocketURI

from highway.config.files.units import parse_address
from highway.errors import MqttError

WEBSOCKET_PATH = "/mqtt"


class WebSocket:
    """The WebSocket frames around the data of a connection."""

    def __init__(self, address: str) -> None:
        host, port = parse_address(address)
        uri = WebSocketURI(secure=False, host=host, port=port, path=WEBSOCKET_PATH, query="")
        self._protocol = WebSocketProtocol(uri, subprotocols=[Subprotocol("mqtt")], max_size=None)
        self._protocol.send_request(self._protocol.connect())
        self._unsent = b""  # holds outgoing data until the handshake is done

    def encode(self, data: bytes = b"") -> bytes:
        """Return the next bytes to send: what the protocol has to send, then `data` in a frame.

        Until the handshake is done, `data` is held back, and a later call returns it.
        """
        self._unsent += data
        if self._unsent and self._protocol.state is State.OPEN:
            self._protocol.send_binary(self._unsent)
            self._unsent = b""
        return b"".join(self._protocol.data_to_send())

    def decode(self, data: bytes) -> bytes:
        """Return the data in the received frames. Raises MqttError if the other side doesn't speak WebSocket."""
        self._protocol.receive_data(data)
        frames = [event for event in self._protocol.events_received() if isinstance(event, Frame)]
        if (error := self._protocol.handshake_exc or self._protocol.parser_exc) is not None:
            raise MqttError(f"WebSocket: {error}")
        if any(frame.opcode is Opcode.TEXT for frame in frames):
            raise MqttError("WebSocket: a text frame, but MQTT uses binary frames")
        return b"".join(frame.data for frame in frames if frame.opcode in (Opcode.BINARY, Opcode.CONT))

    def refusal_at_end(self) -> InvalidStatus | None:
        """Handle the end of the stream. Return the HTTP refusal of the handshake, if the server sent one."""
        self._protocol.receive_eof()
        error = self._protocol.handshake_exc
        return error if isinstance(error, InvalidStatus) else None

    @property
    def is_closed(self) -> bool:
        """Return whether the other side has sent a close frame."""
        return self._protocol.close_rcvd is not None
