"""TLS and credentials, with a server that demands them."""

import json
from base64 import b32encode, urlsafe_b64encode
from binascii import crc_hqx

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from highway.errors import StorageError
from highway.jetstream.access import Access
from tests.harness.broker_process import BrokerProcess
from tests.harness.certificates import Authority
from tests.harness.commands import highway
from tests.harness.publisher import publish_all
from tests.jetstream.server import NatsServer


def test_a_node_connects_with_a_private_authority_and_its_own_certificate(node, tmp_path, caplog):
    authority = Authority(tmp_path / "ca")
    own, theirs = authority.client("node"), authority.server()
    files = f'cert_file: "{theirs.certfile}", key_file: "{theirs.keyfile}", ca_file: "{authority.cafile}"'
    node.close()
    node.server.restart_with(f"tls {{ {files}, verify: true }}")
    node.access = Access(cafile=str(Authority(tmp_path / "other").cafile))
    with pytest.raises(StorageError, match=r"certificate of .* is not valid.*storage\.cafile"):
        node.reopen()
    storage = {"engine": "jetstream", "servers": [node.url], "replicas": 1, "cafile": "ca/ca.pem"}
    with BrokerProcess(
        tmp_path, storage=storage | {"certfile": str(own.certfile), "keyfile": str(own.keyfile)}
    ) as broker:
        publish_all(broker.port, "plant/1", [b"1"])
    node.access = Access(cafile=str(authority.cafile), certfile=str(own.certfile), keyfile=str(own.keyfile))
    node.reopen()
    node.close()
    assert [record.message for record in caplog.records if record.name == "asyncio"] == []


USER = "authorization {users: [{user: u, password: p}]}"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("settings", "login", "is_open"),
    [
        ("", "", True),
        ("", "u:p@", True),
        (f"{USER}\nno_auth_user: u", "u:p@", True),
        ('accounts {"$SYS" {users: [{user: admin, password: p}]}}', "", True),
        (USER, "u:p@", False),
    ],
)
def test_a_node_warns_if_its_server_takes_anyone(node, settings, login, is_open):
    node.close()
    node.server.restart_with(settings)
    node.url = node.url.replace("//", f"//{login}")
    node.reopen()
    assert ["without a login" in warning for warning in node.storage.warnings] == [True] * is_open


def test_the_log_and_the_status_name_an_open_server_that_only_its_monitor_shows(tmp_path):
    closed, forgotten = NatsServer(settings=USER, name="closed"), NatsServer(name="forgotten")
    servers, monitors = [closed.url.replace("//", "//u:p@")], [closed.monitor, forgotten.monitor]
    storage = {"engine": "jetstream", "servers": servers, "monitors": monitors, "replicas": 1}
    try:
        with BrokerProcess(tmp_path, storage=storage) as broker:
            status = highway("status", "--data-dir", broker.data).out.decode()
        (logged,) = broker.lines("WARNING .* without a login")
        for text in (logged, status):
            assert "NATS server forgotten takes clients without a login" in text
            assert "NATS server closed" not in text
    finally:
        closed.end()
        forgotten.end()


def nkey(data):
    return b32encode(data + crc_hqx(data, 0).to_bytes(2, "little")).decode().rstrip("=")


class Party:
    """An operator, an account or a user of NATS. Its public key begins with the first letter of that."""

    def __init__(self, kind):
        self.kind, self.key = kind, Ed25519PrivateKey.generate()
        self.name = nkey(bytes([(ord(kind[0]) - ord("a")) << 3]) + self.key.public_key().public_bytes_raw())

    def jwt(self, issuer, **claims):
        body = {"iat": 1, "iss": issuer.name, "sub": self.name, "nats": {"type": self.kind, "version": 2, **claims}}
        parts = [{"typ": "JWT", "alg": "ed25519-nkey"}, body]
        signed = b".".join(urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=") for part in parts)
        return (signed + b"." + urlsafe_b64encode(issuer.key.sign(signed)).rstrip(b"=")).decode()


def test_a_node_logs_in_with_a_file_of_credentials(node, tmp_path):
    operator, system, account, user = map(Party, ("operator", "account", "account", "user"))
    unlimited = dict.fromkeys(("subs", "data", "payload", "conn", "disk_storage", "streams"), -1)
    accounts = json.dumps({system.name: system.jwt(operator), account.name: account.jwt(operator, limits=unlimited)})
    node.close()
    node.server.restart_with(
        f'operator: "{operator.jwt(operator)}"\nsystem_account: {system.name}\nresolver: MEMORY\nresolver_preload: {accounts}'
    )
    seed = nkey(b"\x95\x00" + user.key.private_bytes_raw())
    file = tmp_path / "node.creds"
    node.access = Access(credentials=str(file))
    seed_part = f"-----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
    file.write_text(seed_part)
    with pytest.raises(StorageError, match="lacks the JWT") as refused:
        node.reopen()
    assert seed not in str(refused.value)
    jwt_part = f"-----BEGIN NATS USER JWT-----\n{user.jwt(account, **unlimited)}\n------END NATS USER JWT------\n"
    file.write_text(jwt_part + seed_part, newline="\r\n")
    node.reopen()
    assert node.store("a", b"0") == 0
