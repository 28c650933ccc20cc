"""The WebSocket client of a bridge, with servers that behave in unusual ways."""

import asyncio

import pytest
from websockets.http11 import Request
from websockets.server import ServerProtocol
from websockets.typing import Subprotocol

from highway.bridge.connection import ConnectionFailedError, connect
from highway.config.forwarders.bridges import BridgeSection
from highway.mqtt import V5, ConnectPacket
from tests.harness.timing import PATIENCE_S
from tests.harness.web_socket import BINARY, CLOSE, CONTINUATION, PING, TEXT, frame

CONNACK = b"\x20\x03\x00\x00\x00"


@pytest.mark.parametrize(
    ("last", "why"),
    [
        (frame(CLOSE, b"\x03\xe9", masked=False), "closed by the other broker"),
        (frame(TEXT, b"x", masked=False), "text"),
    ],
    ids=["close frame", "text frame"],
)
def test_the_connection_ends_although_the_server_keeps_tcp_open(last: bytes, why: str):
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        protocol = ServerProtocol(subprotocols=[Subprotocol("mqtt")])
        protocol.receive_data(await reader.readuntil(b"\r\n\r\n"))
        (request,) = protocol.events_received()
        assert isinstance(request, Request)
        protocol.send_response(protocol.accept(request))
        writer.writelines(protocol.data_to_send())
        writer.write(frame(BINARY, CONNACK[:1], fin=False, masked=False) + frame(PING, masked=False))
        writer.write(frame(CONTINUATION, CONNACK[1:], masked=False) + frame(PING, b"1", masked=False))
        await reader.readuntil(b"\x8a\x81")  # the answer to the second PING, so the bridge has read the CONNACK
        writer.write(last)
        try:
            await reader.read()
        finally:
            writer.close()

    async def run() -> None:
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            section = BridgeSection.model_validate(
                {"addresses": [address], "topics": ["a/# out"], "transport": "websocket"}
            )
            connection, _ = await connect(address, section, ConnectPacket(V5, "client"))
            with pytest.raises(ConnectionFailedError, match=why):
                await asyncio.wait_for(anext(connection.packets), PATIENCE_S)
            connection.close()

    asyncio.run(run())


def test_a_refused_handshake_is_reported_with_its_status():
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(
            b"HTTP/1.1 404 Not Found\r\n\r\nno such page"
        )  # without Content-Length: it ends with the connection
        writer.close()

    async def run() -> None:
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            section = BridgeSection.model_validate(
                {"addresses": [address], "topics": ["a/# out"], "transport": "websocket"}
            )
            await connect(address, section, ConnectPacket(V5, "client"))

    with pytest.raises(ConnectionFailedError, match="HTTP 404"):
        asyncio.run(run())
