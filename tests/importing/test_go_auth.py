"""The HTTP backend of mosquitto-go-auth becomes `auth.backend`."""

import pytest
import yaml

from highway.errors import ConfigError
from highway.importing.mosquitto import installation
from highway.importing.mosquitto.lines import Report
from tests.harness.guides import ROOT, blocks

PLUGIN = """listener 1883 127.0.0.1
auth_plugin /mosquitto/go-auth.so
auth_opt_backends http
auth_opt_http_host api.example
auth_opt_http_port 443
auth_opt_http_with_tls true
auth_opt_http_getuser_uri /user
auth_opt_http_superuser_uri /superuser
auth_opt_http_aclcheck_uri /acl
"""


@pytest.fixture
def imported(tmp_path, monkeypatch):
    async def store_nothing(*_):
        return installation.Imported(0, 0, 0, 0)

    def imported(text):
        report = Report()
        (tmp_path / "m.conf").write_text(text)
        installation.import_mosquitto(tmp_path / "m.conf", tmp_path / "new", report)
        written = (tmp_path / "new/highway.yaml").read_text().replace(":443/", "/")
        return yaml.safe_load(written)["auth"], " ".join(report.decisions)

    monkeypatch.setattr(installation, "store_state", store_nothing)
    monkeypatch.setattr(installation, "record_run", lambda *_: None)
    return imported


def test_the_default_modes_give_the_recipe_of_the_manual(imported):
    auth, decisions = imported(PLUGIN + "auth_opt_cache true\nauth_opt_check_prefix false\nauth_opt_log_level info")
    recipe = yaml.safe_load(blocks((ROOT / "docs/login-backend.md").read_text("utf-8"), "yaml")[-1])["auth"]["backend"]
    assert auth["backend"] == recipe | {"format": "json", "denies": [400, 401, 403, 404]}
    assert "readings are acknowledged and dropped" in decisions
    assert "certificate is now verified" in decisions
    assert "admits no client" not in decisions


def test_modes_and_switches_are_read_as_the_plugin_does(imported):
    options = "http_response_mode text", "http_params_mode form", "http_method PUT", "disable_superuser true"
    auth, _ = imported(PLUGIN + "".join(f"auth_opt_{option}\n" for option in (*options, "http_with_tls 1")))
    backend = auth["backend"]
    assert (backend["answer"], backend["format"], "superuser" in backend) == ("text", "form", False)
    assert backend["login"]["url"].startswith("http://")


@pytest.mark.parametrize(("mode", "is_listed"), [("json", True), ("text", True), ("status", False)])
def test_status_204_denies_where_the_plugin_needs_a_yes_in_the_body(imported, mode, is_listed):
    auth, _ = imported(PLUGIN + f"auth_opt_http_response_mode {mode}")
    assert (204 in auth["backend"]["denies"]) is is_listed


def test_a_uri_keeps_its_parameters(imported):
    auth, _ = imported(PLUGIN + "auth_opt_http_getuser_uri /check?kind=login&site=a%2Fb")
    assert auth["backend"]["login"]["url"] == "https://api.example/check?kind=login&site=a%2Fb"


def test_anonymous_clients_may_use_no_topic(imported):
    auth, _ = imported(PLUGIN + "allow_anonymous true")
    assert {rule["anonymous"] for rule in auth["acl"]} == {False}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (PLUGIN + "auth_opt_backends http, files", "only `http` is translated"),
        (PLUGIN + "auth_opt_http_register user", "auth_opt_http_register: has no equivalent"),
        (PLUGIN + "auth_opt_use_clientid_as_username true", "as_username: has no equivalent"),
        (PLUGIN + "auth_opt_http_method GET", "only with POST"),
        (PLUGIN + "auth_opt_http_getuser_uri /user?key=s3cr3t", "name suggests a secret"),
        (PLUGIN + "acl_file m.conf", "alone checks all listeners"),
        ("per_listener_settings true\n" + PLUGIN, "alone checks all listeners"),
        (PLUGIN.replace("auth_opt_http_port 443\n", ""), "needs a line `auth_opt_http_port`"),
    ],
    ids=lambda text: text[-30:],
)
def test_what_cannot_be_translated_is_refused(imported, text, expected):
    with pytest.raises(ConfigError, match=expected) as raised:
        imported(text)
    assert "s3cr3t" not in str(raised.value)
