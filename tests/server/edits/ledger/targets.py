"""The targets of the bridge and the sinks. They fail while they are down, so that backlogs grow."""

import re
import socketserver
import threading
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler

from tests.harness import packets, packets5

POISON = "~poison~"  # a picky target refuses a message with this text for good, which makes it a dead letter
DOWN, PICKY, UP = "down", "picky", "up"
_CONNECT, _PUBLISH, _PINGREQ = 0x10, 0x30, 0xC0
_PAYLOAD_FORMAT_INVALID = 0x99


def numbers_in(text):
    """Return the numbers of the ledger's messages in a payload, or in any encoding of several."""
    return [int(number) for number in re.findall(r"~m(\d+)~", text)]


class _RemoteBroker(socketserver.BaseRequestHandler):
    """Unlike Highway, it discards no duplicate, so the ledger sees all that a bridge sends."""

    def handle(self):
        targets, splitter = self.server.targets, packets.PacketSplitter()
        with suppress(OSError):
            while (data := self.request.recv(1 << 16)) and targets.state != DOWN:
                for first_byte, body in splitter.feed(data):
                    self.request.sendall(self._answer(first_byte, body))

    def _answer(self, first_byte, body):
        if first_byte & 0xF0 != _PUBLISH:
            return {_CONNECT: b"\x20\x03\x00\x00\x00", _PINGREQ: b"\xd0\x00"}.get(first_byte, b"")
        message = packets5.parse_publish(first_byte, body)
        is_taken = self.server.targets.take("bridge", message.payload.decode())
        return packets5.ack(0x40, message.packet_id, 0 if is_taken else _PAYLOAD_FORMAT_INVALID) if message.qos else b""


class _WebServer(BaseHTTPRequestHandler):
    """A webhook at /http, and InfluxDB at /influxdb."""

    def do_POST(self):
        targets, length = self.server.targets, int(self.headers["Content-Length"])
        body = self.rfile.read(length)
        if targets.state == DOWN or len(body) < length:
            status, text = 503, b""
        elif targets.take(self.path.split("/")[1], body.decode()):
            status, text = 204, b""
        else:
            status, text = 422, b'{"error": "unable to parse"}'
        with suppress(OSError):
            self.send_response(status)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text)

    def log_message(self, *_):
        pass


class _Server(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def handle_error(self, *_):
        """A broker that is killed leaves half a request."""


class Targets(ExitStack):
    def __init__(self, root):
        super().__init__()
        self._arrivals = []
        self._files = root / "parquet-files"
        self._files.mkdir()
        self._read_files = set()
        self._directory = root / "parquet"  # a link to `_files`, or to a file while the targets are down
        (root / "no-directory").touch()
        self.mqtt_address = self._serve(_RemoteBroker)
        self._http_address = self._serve(_WebServer)
        self.switch(PICKY)

    def _serve(self, handler):
        server = self.enter_context(_Server(("127.0.0.1", 0), handler))
        server.targets = self
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        self.callback(server.shutdown)
        return f"127.0.0.1:{server.server_address[1]}"

    def section_of(self, sink_kind):
        return {
            "http": {"url": f"http://{self._http_address}/http"},
            "influxdb": {"url": f"http://{self._http_address}/influxdb/write?db=plant"},
            "parquet": {"directory": str(self._directory)},
            "unpack": {"to": "decoded/{$topic.1}"},
        }[sink_kind]

    def switch(self, state):
        self.state = state
        link = self._directory.with_name("new-link")
        link.symlink_to("no-directory" if state == DOWN else self._files)
        link.replace(self._directory)

    def take(self, role, text):
        """Note the messages of a request, unless the target refuses it."""
        if self.state == PICKY and POISON in text:
            return False
        self._arrivals.extend([(role, number) for number in numbers_in(text)])
        return True

    def empty_directory(self):
        """Take the Parquet files away. Their messages must have been noted."""
        for path in self._files.iterdir():
            path.unlink()
        self._read_files.clear()

    def unfinished_files(self):
        return list(self._files.glob(".*"))

    def new_arrivals(self):
        """Return (role, number) of the messages that have arrived since the last call."""
        for path in sorted(set(self._files.glob("[!.]*.parquet")) - self._read_files):
            import pyarrow.parquet as pq

            self._read_files.add(path)
            payloads = pq.ParquetFile(path).read(["payload"])["payload"].to_pylist()
            self._arrivals.extend([("parquet", number) for number in numbers_in(str(payloads))])
        return [self._arrivals.pop(0) for _ in range(len(self._arrivals))]
