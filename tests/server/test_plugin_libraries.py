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
    (tmp_path / "site_lazy.py").write_text("lazy import ldap\nldap.initialize\n")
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
        ("site_lazy.Plugin", "ldap", "python -m pip install python-ldap"),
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


def install_compiled(folder, module, minor):
    """Add the files of the library `Site-Directory`, whose compiled module is for Python 3.`minor`."""
    file = f"{module}.cpython-3{minor}-x86_64-linux-gnu.so"
    (folder / file).parent.mkdir(exist_ok=True)
    (folder / file).touch()
    metadata = folder / "site_directory-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: Site-Directory\nVersion: 1.0\n")
    (metadata / "RECORD").write_text(f"{file},,\n")


@pytest.mark.parametrize("statement", [None, "from . import _core", "from ._core import search"])
def test_a_library_for_another_python_is_installed_again_in_its_folder(refusal, tmp_path, statement):
    install_compiled(tmp_path, "site_directory/_core" if statement else "site_directory", minor=11)
    if statement:
        (tmp_path / "site_directory/__init__.py").write_text(statement)
    assert refusal("site_login.Plugin").endswith(
        "Site-Directory was installed for Python 3.11, so install it again with: sudo pip install --upgrade "
        f"--python-version=3.{sys.version_info.minor} --only-binary=:all: --target {tmp_path} Site-Directory"
    )


@pytest.mark.parametrize(("module", "minor"), [("unrelated", 11), ("site_directory/_core", sys.version_info.minor)])
def test_a_library_is_not_blamed_if_it_is_unrelated_or_for_this_python(refusal, tmp_path, module, minor):
    install_compiled(tmp_path, module, minor)
    assert "again" not in refusal("site_login.Plugin", without="site_directory")
