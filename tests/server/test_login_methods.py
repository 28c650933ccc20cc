"""What holds for every login method."""

import inspect
import ssl
from contextlib import ExitStack

import pytest

from highway import Broker
from highway.server.access import login_methods
from highway.server.access.login_methods import LoginMethod, RefusingMethod
from highway.server.access.token_logins import TokenLogins
from tests.harness.access import SiteBroker, add_users, ask_users, return_code
from tests.harness.issuer import Issuer

pytestmark = pytest.mark.slow


def accepting_methods():
    classes = [found for _, found in inspect.getmembers(login_methods, inspect.isclass)]
    methods = {found for found in classes if issubclass(found, LoginMethod) and not inspect.isabstract(found)}
    return {method for method in methods if not issubclass(method, RefusingMethod)} | {TokenLogins}


def record_checks(monkeypatch):
    """Return a list that gets the class of each method that checks a login."""
    checked = []
    for method in accepting_methods():

        def check(self, *args, real=method.check, **keywords):
            checked.append(type(self))
            return real(self, *args, **keywords)

        monkeypatch.setattr(method, "check", check)
    return checked


def test_the_login_of_each_method_survives_a_reload(tmp_path, authority, monkeypatch):
    checked = record_checks(monkeypatch)
    in_file = add_users(tmp_path / "passwd", "pump")["pump"]
    tls = {"certfile": str(authority.server("methods").both), "cafile": str(authority.cafile)}
    listeners = {"local": {}, "either": {"tls": tls}, "only": {"tls": tls | {"login": "certificate"}}}
    certified = ssl.create_default_context(cafile=authority.cafile)
    certified.load_cert_chain(authority.client("shrugs").both)  # the plugin has no opinion on this user
    plugins = {"tests.harness.plugins.OnePassword": {"word": "sesame"}}
    with ExitStack() as stack:
        issuer = stack.enter_context(Issuer())
        auth = issuer.auth() | {"anonymous": True, "password_file": "passwd", "plugins": plugins}
        site = SiteBroker(tmp_path, listeners, auth=auth)
        stack.enter_context(Broker(site.config))
        [stored] = ask_users(site, "POST users", ["valve"]).json()
        logins = {
            login_methods.RequiredCertificates: ("only", certified, {}),
            login_methods.OptionalCertificates: ("either", certified, {}),
            login_methods.FileUsers: ("local", None, in_file),
            login_methods.StoredSecrets: ("local", None, {"username": "valve", "password": stored["secret"].encode()}),
            login_methods.PluginUsers: ("local", None, {"username": "guest", "password": b"sesame"}),
            login_methods.Anonymous: ("local", None, {}),
            TokenLogins: ("local", None, {"username": "token", "password": issuer.token()}),
        }
        assert set(logins) == accepting_methods(), "add a login for the new method"
        clients = []
        for method, (listener, context, credentials) in logins.items():
            client = stack.enter_context(site.dial(listener, tls=context))
            assert return_code(client, method.__name__, **credentials) == 0, method
            assert checked[-1] is method
            clients.append(client)

        site.reload()
        for client in clients:
            client.ping()

        add_users(tmp_path / "passwd", "other")  # a change that concerns none of them, but replaces the methods
        site.reload()
        for client in clients:
            client.ping()
