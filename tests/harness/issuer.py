"""An OpenID Connect issuer on loopback: a discovery document, a key set, and signed tokens."""

import base64
import json
import ssl
import threading
import time
from contextlib import suppress
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from tests.harness.timing import PATIENCE_S

AUDIENCE = "highway"
DISCOVERY = "/realms/app/.well-known/openid-configuration"
KEYS = "/realms/app/keys"
OWN_TOPICS = {"allow": ["publish", "subscribe"], "topic": "users/%u/#"}
_CURVES = {"ES256": ec.SECP256R1, "ES384": ec.SECP384R1, "ES512": ec.SECP521R1}


@cache
def _rsa_key(name, bits):
    return rsa.generate_private_key(65537, bits)  # slow, so all tests share the key of a name


class Key:
    """A private key. `members` change its entry in the key set; None removes a member."""

    def __init__(self, name, algorithm="ES256", *, bits=2048, **members):
        self.name, self.algorithm = name, algorithm
        if algorithm in _CURVES:
            self.private = ec.generate_private_key(_CURVES[algorithm]())
        else:
            self.private = ed25519.Ed25519PrivateKey.generate() if algorithm == "EdDSA" else _rsa_key(name, bits)
        public = jwt.get_algorithm_by_name(algorithm).to_jwk(self.private.public_key(), as_dict=True)
        self.entry = _without_none(public | {"key_ops": None, "kid": name, "use": "sig", "alg": algorithm} | members)

    def sign(self, claims, **header):
        """Return a token with any header and any claims, even ones that PyJWT would refuse to encode."""
        header = _without_none({"alg": self.algorithm, "typ": "JWT", "kid": self.name} | header)
        signed = b".".join(to_base64(part if isinstance(part, bytes) else _json(part)) for part in (header, claims))
        return signed + b"." + to_base64(jwt.get_algorithm_by_name(self.algorithm).sign(signed, self.private))


def token_by_pyjwt(claims, key, algorithm="HS256", header=None):
    """Return the token that PyJWT makes with a shared secret or a private key."""
    entry = jwt.get_algorithm_by_name(algorithm).to_jwk(key, as_dict=True)
    return jwt.encode(claims, jwt.PyJWK(entry, algorithm), algorithm, header).encode()  # PyJWT 2.16 deprecates raw keys


def to_base64(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=")


def key_set(*keys):
    return json.dumps({"keys": [key.entry for key in keys]})


def _json(value):
    return json.dumps(value, separators=(",", ":")).encode()


def _without_none(members):
    return {name: value for name, value in members.items() if value is not None}


class Issuer:
    """Serves `published` during a `with` block, over HTTPS if it has a `certificate`."""

    def __init__(self, certificate=None, algorithm="ES256"):
        self.key = Key("first", algorithm)
        self.published = [self.key]
        self.is_down = False
        self.answers = {}  # path -> (status, headers, body), in place of the usual answer
        self.may_answer = threading.Event()  # while it is cleared, finished answers are held back
        self.may_answer.set()
        self.requests = []  # (path, monotonic time)
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        self._server.issuer = self
        if certificate is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate.both)
            self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self.origin = f"{'http' if certificate is None else 'https'}://127.0.0.1:{self._server.server_port}"
        self.url = f"{self.origin}/realms/app"

    def __enter__(self):
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.may_answer.set()
        self._server.shutdown()
        self._server.server_close()

    def publish(self, name, algorithm="ES256", **members):
        key = Key(name, algorithm, **members)
        self.published.append(key)
        return key

    def claims(self, sub="anna", **claims):
        """Return the claims of a token that is valid for ten minutes. None removes a claim."""
        return _without_none({"iss": self.url, "aud": AUDIENCE, "sub": sub, "exp": int(time.time()) + 600} | claims)

    def token(self, sub="anna", *, key=None, **claims):
        return (key or self.key).sign(self.claims(sub, **claims))

    def auth(self, *rules, **jwt_keys):
        """Return the section `auth:` of a broker that accepts this issuer's tokens."""
        return {"jwt": {"issuer": self.url, "audience": AUDIENCE, **jwt_keys}, "acl": list(rules or [OWN_TOPICS])}

    def times_of(self, path):
        """Return when a path was requested."""
        return [when for requested, when in self.requests if requested == path]

    def answer_to(self, path):
        if self.is_down:
            return 503, {}, b"down"
        usual = {
            DISCOVERY: (200, {}, _json({"issuer": self.url, "jwks_uri": self.origin + KEYS})),
            KEYS: (200, {}, key_set(*self.published).encode()),
        }
        return (usual | self.answers).get(path, (404, {}, b""))


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        issuer = self.server.issuer
        status, headers, body = issuer.answer_to(self.path)
        issuer.requests.append((self.path, time.monotonic()))
        issuer.may_answer.wait(PATIENCE_S)
        with suppress(OSError):  # the broker has given up
            self.send_response(status)
            for name, value in ({"Content-Length": len(body)} | headers).items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_):
        pass
