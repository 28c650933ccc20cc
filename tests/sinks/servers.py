"""Servers on loopback that remember what they get."""

import ssl
import threading
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple


class Request(NamedTuple):
    path: str
    headers: Message
    body: bytes


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = Request(self.path, self.headers, self.rfile.read(int(self.headers.get("Content-Length", 0))))
        self.server.requests.append(request)
        status, headers = self.server.answer(request)
        if status < 300:
            self.server.taken.append(request)
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if status == 204 else b"ok")  # as Slack does

    def do_GET(self):
        self.do_POST()

    def do_PUT(self):
        self.do_POST()

    def log_message(self, *_):
        pass


class WebServer(ThreadingHTTPServer):
    """`answer` returns the status and the headers for a request. `taken` has the requests that succeeded."""

    def __init__(self, certificate=None, port=0):
        super().__init__(("127.0.0.1", port), _Handler)
        self.requests, self.taken = [], []
        self.answer = lambda _: (200, {})
        self.address = f"127.0.0.1:{self.server_port}"
        self.url = f"http{'s' if certificate else ''}://{self.address}"
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate.certfile, certificate.keyfile)
            self.socket = context.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()
