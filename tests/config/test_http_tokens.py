"""The named tokens of `http.tokens` in a configuration."""

import json

import pytest

from highway.config.files.yaml_output import to_yaml
from highway.config.sources import Source
from highway.errors import ConfigError
from tests.harness.commands import highway
from tests.harness.staff import http_with_staff, token_of


@pytest.fixture
def load(tmp_path):
    http = http_with_staff(tmp_path, 8080)

    def load(**changes):
        section = {key: value for key, value in (http | changes).items() if value is not None}
        (tmp_path / "c.yaml").write_text(json.dumps({"http": section}))
        return Source(tmp_path / "c.yaml", environ={}).load()

    return load


@pytest.mark.parametrize(
    ("tokens", "error"),
    [
        ({"eva": {"file": "nina"}}, "eva.role: this key is missing"),
        ({"eva": {"file": "nina", "role": "boss"}}, "'acknowledge'"),
        ({"(socket)": {"file": "nina", "role": "read"}}, "not a valid name"),
        ({"eva": {"file": "token", "role": "read"}}, "same secret as `token`"),
        ({"eva": {"file": "read_token", "role": "admin"}}, "same secret as `read_token`"),
        ({name: {"file": "nina", "role": "read"} for name in ("a", "b")}, "same secret as `tokens.a`"),
        ({"eva": token_of("eva")}, "put the token itself into that file"),
        ({"eva": {"token": token_of("eva"), "role": "read"}}, "eva.token: unknown key; put the token into a file"),
        ([token_of("eva")], "NAME: {file"),
        (token_of("eva"), "NAME: {file"),
    ],
)
def test_a_wrong_entry_is_refused_without_quoting_a_token(load, tokens, error):
    with pytest.raises(ConfigError, match=error) as caught:
        load(tokens=tokens)
    assert "secret-of" not in str(caught.value)


def test_named_tokens_need_the_main_token(load):
    with pytest.raises(ConfigError, match="tokens: restricts nothing"):
        load(token=None, read_token=None)


def test_a_short_or_public_token_is_refused(load, tmp_path):
    (tmp_path / "nina").write_text("short")
    with pytest.raises(ConfigError, match="16 or more"):
        load()
    (tmp_path / "nina").chmod(0o644)
    with pytest.raises(ConfigError, match="chmod"):
        load()


def test_a_missing_file_disables_only_its_token_and_is_still_watched(load, tmp_path):
    (tmp_path / "omar").unlink()
    settings = load()
    assert list(settings.http_tokens.named) == ["wall", "nina"]
    assert any("http.tokens.omar: its file is missing" in warning for warning in settings.warnings)
    assert tmp_path / "omar" in settings.digests


def test_a_stored_configuration_has_neither_secrets_nor_an_unused_key(load):
    assert "secret-of" not in to_yaml(load())
    assert "tokens:" not in to_yaml(load(tokens=None))


@pytest.mark.parametrize(("bind", "has_hint"), [("127.0.0.1", False), ("192.0.2.10", True)])
def test_the_check_hints_that_tokens_cross_the_network_unencrypted(load, tmp_path, bind, has_hint):
    load(bind=bind)
    ran = highway("config", "check", tmp_path / "c.yaml")
    assert ran.code == 0
    assert ("is unencrypted" in ran.out.decode() + ran.err) == has_hint
