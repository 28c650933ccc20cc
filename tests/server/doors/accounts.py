"""The files and services that know the users of one test."""

import json

from highway.config.auth.passwords import change_users
from tests.harness.certificates import Authority
from tests.harness.issuer import Key, key_set
from tests.harness.preshared_keys import write_keys


class Accounts:
    """Change the attributes, and call `write`. The login service reads `service_users` at each request."""

    def __init__(self, folder):
        folder.mkdir()
        self.folder = folder
        self.password_file = folder / "passwd"
        self.listener_password_file = folder / "listener-passwd"
        self.authority = Authority(folder / "authority")
        self.server_certificate = self.authority.server()
        self.revoked = []
        self.crl_file = self.authority.revoke()
        self.preshared_keys = {}
        self.key_file = folder / "keys"
        self.signing_keys = {"unused": Key("unused")}
        self.jwks_file = folder / "jwks.json"
        self.plugin_users = {}
        self.plugin_file = folder / "plugin.json"
        self.service_users = {}
        self.service_url = None
        change_users(self.password_file, {})

    def write(self):
        self.authority.revoke(*self.revoked)
        write_keys(self.key_file, self.preshared_keys)
        self.jwks_file.write_text(key_set(*self.signing_keys.values()))
        self.plugin_file.touch(0o600)
        self.plugin_file.write_text(json.dumps(self.plugin_users))

    def answer_login(self, asked):
        is_known = self.service_users.get(asked.fields["username"]) == asked.fields["password"]
        return 200, {"result": "allow" if is_known else "deny"}
