"""What a program on this machine may do over TCP when the HTTP API has no token."""

import json
import re
import subprocess

import pytest

from highway import Broker
from highway.config.sources import Source
from highway.server.http.openapi import ROUTES
from tests.harness.access import SiteBroker
from tests.harness.broker_process import free_port, wait_until
from tests.harness.certificates import Authority
from tests.harness.commands import highway
from tests.harness.http import Events, request
from tests.harness.preshared_keys import write_keys

RULES = {"anonymous": True, "acl": [{"allow": ["subscribe"], "topic": "#"}]}
HEALTH_CHECKS = ("/livez", "/readyz")
ADVICE = "add `token: {file: http-token}` to `http:`"
CHANGES = {  # with the status for an operator
    "POST publish?topic=door&retain=true": 204,
    "DELETE retained?topic=door": 200,
    "POST bans?kind=user&name=a": 200,
    "DELETE bans?kind=user&name=a": 204,
    "DELETE devices?topic=door": 200,
    "POST alarms/ack?topic=door": 200,
    "POST alarms/mutes?topic=door&for=1h": 200,
    "DELETE alarms/mutes?topic=door": 204,
    "POST bridges/none/seek?to=latest": 404,
    "POST bridges/none/retry": 404,
    "POST bridges/none/trial": 404,
    "POST groups/none/skip": 404,
    "POST groups/none/seek?to=latest": 404,
}
TLS = "certfile: SERVER, cafile: CA"
QUESTION = "{url: 'http://localhost:1/', fields: {user: '%u', password: '%P'}}"
# Each site but the first two also has a way in without a user name.
RESTRICTED = {
    "passwords": "auth: {password_file: passwd}",
    "private socket": "listeners: {a: {socket: s}}",
    "optional passwords, or stored users": "auth: {anonymous: true, password_file: passwd}",
    "passwords of a listener": "listeners: {a: {}, b: {port: 1, auth: {password_file: passwd}}}",
    "tokens": "auth: {anonymous: true, jwt: {issuer: 'https://id.example', audience: highway}, acl: []}",
    "optional certificates": f"listeners: {{a: {{tls: {{{TLS}}}}}}}",
    "certificates without names": f"listeners: {{a: {{tls: {{{TLS}, require_certificate: true, login: password}}}}}}",
    "keys": "listeners: {a: {}, b: {port: 1, psk: {file: KEYS}}}",
    "keys without names": "listeners: {a: {psk: {file: KEYS, login: password}}}",
    "plugin": "auth: {anonymous: true, plugins: {tests.harness.plugins.OnePassword: {word: sesame}}}",
    "backend for logins": f"auth: {{anonymous: true, backend: {{answer: status, login: {QUESTION}}}}}",
    "rules": "auth: {anonymous: true, acl: [{allow: publish, topic: a}]}",
    "empty rules": "auth: {anonymous: true, acl: []}",
    "topic prefix": "listeners: {a: {}, b: {port: 1, topic_prefix: b/}}",
}
UNRESTRICTED = {
    "defaults": "",
    "anonymous": "auth: {anonymous: true}",
    "encryption": "listeners: {a: {tls: {certfile: SERVER}}}",
    "public socket": "listeners: {a: {socket: s, socket_access: all}}",
    "private socket beside an open port": "listeners: {a: {}, b: {socket: s}}",
}


def send(where, line, **headers):
    method, path = line.split()
    return request(where, f"/api/v1/{path}", method=method, headers=headers, body=b"open")


def statuses(where, **headers):
    return {line: send(where, line, **headers).status for line in CHANGES}


def advice_in(lines):
    return [line for line in lines if ADVICE in line]


@pytest.fixture(scope="module")
def load(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sites")
    authority = Authority(folder / "ca")
    files = {"SERVER": authority.server().both, "CA": authority.cafile, "KEYS": folder / "keys"}
    write_keys(files["KEYS"])
    for name, content in ("passwd", ""), ("token", "t" * 24):
        (folder / name).touch(0o600)
        (folder / name).write_text(content)

    def load(text):
        (folder / "c.yaml").write_text(re.sub("|".join(files), lambda name: str(files[name[0]]), text))
        return Source(folder / "c.yaml", environ={}).load()

    return load


@pytest.mark.slow
@pytest.mark.parametrize("site", RESTRICTED)
def test_every_login_and_rule_locks_a_port_without_a_token(load, site):
    locked = load(f"{RESTRICTED[site]}\nhttp: {{}}")
    assert locked.locks_http
    assert len(advice_in(locked.warnings)) == 1
    with_token = load(f"{RESTRICTED[site]}\nhttp: {{token: {{file: token}}}}")
    assert not with_token.locks_http
    assert advice_in([*with_token.warnings, *load(RESTRICTED[site]).warnings]) == []


@pytest.mark.parametrize("site", UNRESTRICTED)
def test_a_site_that_is_open_to_local_programs_needs_no_token(load, site):
    settings = load(f"{UNRESTRICTED[site]}\nhttp: {{}}")
    assert not settings.locks_http
    assert advice_in(settings.warnings) == []


@pytest.mark.slow
def test_a_locked_port_serves_only_the_dashboards_files_and_the_health_checks(caplog):
    port = free_port()
    with Broker({"auth": RULES, "http": {"port": port}}) as broker:
        assert len(advice_in(caplog.messages)) == 1
        routes = [(method, re.sub(r"{.*?}", "1", path)) for method, path, _ in ROUTES if path not in HEALTH_CHECKS]
        assert {("GET", "/metrics"), ("GET", "/api/v1/events"), ("DELETE", "/api/v1/sessions/1")} <= set(routes)
        for method, path in routes:
            # Neither an invented token nor the mark of another node helps.
            headers = {"Authorization": f"Bearer {'t' * 24}", "Highway-Forwarded": "1"}
            answer = request(port, path, method=method, headers=headers)
            assert (answer.status, answer.json()["title"]) == (403, "no token configured"), (method, path)
        assert {request(port, path).status for path in ("/", "/dashboard/app.js", *HEALTH_CHECKS)} == {200}
        upload = request(port, "/api/v1/users", method="POST", body=json.dumps(["a" * 100] * 20_000).encode())
        assert ADVICE in upload.json()["detail"]
        assert statuses(broker.data_dir / "admin.sock") == CHANGES


def test_a_locked_port_names_no_problem_in_its_health_check():
    port = free_port()
    bridges = {"secret-plant": {"addresses": [f"127.0.0.1:{free_port()}"], "topics": ["a out 1"]}}
    with Broker({"auth": RULES, "http": {"port": port}, "bridges": bridges}) as broker:
        wait_until(lambda: b"secret-plant" in request(broker.data_dir / "admin.sock", "/readyz").body)
        assert request(port, "/readyz").body == b"ready\n"


@pytest.mark.slow
def test_a_reload_with_rules_ends_event_streams_and_the_advice_unlocks_the_port(tmp_path):
    port = free_port()
    with SiteBroker(tmp_path, http={"port": port}) as broker:
        assert statuses(port) == CHANGES
        with Events(port, "/api/v1/events?log=other") as events:
            broker.reload(limits={"max_connections": 50})  # another reload leaves the stream open
            send(port, "POST publish?topic=door")
            wait_until(lambda: events.next()[0] == "records")
            broker.reload(auth=RULES)
            assert events.has_ended()
        assert statuses(port) == dict.fromkeys(CHANGES, 403)

        assert advice_in(highway("config", "check", broker.config).err.splitlines())
        broker.restart()
        assert broker.lines(f"^highway: warning: .*{re.escape(ADVICE)}")

        command = re.search(r"`(\(umask.*?)`", send(port, "GET status").json()["detail"])[1]
        subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
        broker.reload(http={"port": port, "token": {"file": "http-token"}})
        assert statuses(port) == dict.fromkeys(CHANGES, 401)
        assert statuses(port, Authorization=f"Bearer {(tmp_path / 'http-token').read_text().strip()}") == CHANGES


@pytest.mark.slow
def test_a_port_whose_removal_waits_for_a_restart_is_locked_and_opens_without_the_rules(tmp_path):
    port = free_port()
    with SiteBroker(tmp_path, http={"port": port}) as broker:
        for auth, status in (RULES, 403), ({"anonymous": True}, 200):
            broker.write_config({"auth": auth})
            assert b"http: removed: needs a restart" in broker.run("reload").out
            assert send(port, "GET status").status == status
