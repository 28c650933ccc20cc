import json

import pytest

from highway.config.access import HIDDEN, reveal_options, shown_options
from highway.config.files.yaml_output import to_yaml


@pytest.mark.parametrize("name", ["password", "secret_key", "apikey", "pwd", "passphrase", "credentials"])
def test_a_plugin_option_that_is_named_like_a_secret_is_hidden(name):
    options = {name: "hush", f"{name}_file": "path", "host": "db"}
    assert shown_options(options) == options | {name: HIDDEN}


def with_options(**options):
    return json.dumps({"auth": {"plugins": {"site.Plugin": options}}})


@pytest.mark.parametrize(
    "options",
    [{"secret_key": "hush"}, {"tokens": ["hush"]}, {"db": {"password": "hush"}}, {"url": "mysql://me:hush@db/users"}],
)
def test_the_placeholder_in_a_copy_never_becomes_a_secret(load, options):
    copy = to_yaml(load(with_options(**options)))
    settings = load(copy)
    (warning,) = settings.warnings
    assert f"site.Plugin.{next(iter(options))}" in warning
    assert "this copy hides the value" in warning
    assert HIDDEN not in str(settings.auth.plugins[0].options)
    assert load(copy).auth == settings.auth, "a reload would restart the plugin"
    assert to_yaml(settings) == copy


def test_a_text_that_only_looks_like_the_placeholder_reaches_the_plugin(load, tmp_path):
    (tmp_path / "key").write_text(HIDDEN)
    (tmp_path / "key").chmod(0o600)
    options = {"label": HIDDEN, "password": f"not {HIDDEN}"}
    settings = load(with_options(**options, secret_key={"file": "key"}))
    assert reveal_options(settings.auth.plugins[0].options) == options | {"secret_key": HIDDEN}
    assert settings.warnings == ()


def test_an_edit_above_a_plugin_leaves_its_settings_equal(load):
    text = with_options(secret_key="hush")
    assert load(text).auth == load(f"# a new line\n{text}").auth
