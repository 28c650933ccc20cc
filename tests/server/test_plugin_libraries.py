"""A plugin that lacks a library is refused with the command that installs the library."""

import sys

import pytest

from highway.config.access import PluginSettings
from highway.errors import HighwayError
from highway.foundations import extras
from highway.server.access.amqtt_plugins import load_plugin

JWT_PLUGIN = "amqtt.contrib.jwt.UserAuthJwtPlugin"


@pytest.fixture
def refusal(monkeypatch, tmp_path):
    """Return the error for a plugin, in an environment that has pip, and lacks the module `without`."""
    monkeypatch.setattr(sys, "executable", "python")
    monkeypatch.setattr(extras, "find_spec", lambda name: name)
    (tmp_path / "site_login.py").write_text("import site_directory\n")
    (tmp_path / "site_ldap.py").write_text("import ldap\n")
    (tmp_path / "site_outdated.py").write_text("import json.absent\n")
    monkeypatch.syspath_prepend(tmp_path)

    def refusal(plugin, without=None):
        for name in [name for name in sys.modules if name.startswith("amqtt.contrib")]:
            monkeypatch.delitem(sys.modules, name)
        if without:
            monkeypatch.setitem(sys.modules, without, None)
        with pytest.raises(HighwayError) as caught:
            load_plugin(PluginSettings(plugin, {}, ""), None)
        return str(caught.value)

    return refusal


@pytest.mark.parametrize(
    ("plugin", "without", "ending"),
    [
        (JWT_PLUGIN, "sqlalchemy", "`jwt` with: python -m pip install 'PyJWT>=2.16' 'sqlalchemy>=2.1.11'"),
        ("amqtt.contrib.http.UserAuthHttpPlugin", "sqlalchemy", "python -m pip install 'sqlalchemy[asyncio]'"),
        ("site_ldap.Plugin", "ldap", "python -m pip install python-ldap"),
        ("site_login.Plugin", None, "no other package for it, install it with: python -m pip install site_directory"),
    ],
)
def test_a_missing_library_is_named_with_its_command(refusal, plugin, without, ending):
    assert refusal(plugin, without).endswith(ending)


@pytest.mark.parametrize(
    ("plugin", "advice"),
    [
        ("site_logn.Plugin", "check the plugin's name"),
        ("amqtt.plugins.authentcation.FileAuthPlugin", "check the plugin's name"),
        ("site_outdated.Plugin", "install the version"),
    ],
)
def test_no_package_is_guessed_from_a_mistyped_name_or_a_submodule(refusal, plugin, advice):
    said = refusal(plugin)
    assert advice in said
    assert "pip" not in said


def test_the_debian_package_gets_the_library_in_another_directory(refusal, monkeypatch):
    monkeypatch.setattr(sys, "prefix", "/usr/lib/highway")
    said = refusal("site_login.Plugin")
    assert "--target /usr/local/lib/highway site_directory, then set PYTHONPATH=/usr/local/lib/highway" in said
