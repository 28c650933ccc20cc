"""The plugins that ship with mosquitto, and mosquitto-go-auth, recognised by their library file names."""

import enum
from dataclasses import dataclass, field
from pathlib import PureWindowsPath

from highway.importing.mosquitto.lines import Line, Report


class PluginKind(enum.Enum):
    """What a plugin does. The value is the name of its file, without the extension."""

    PASSWORD_FILE = "mosquitto_password_file"  # noqa: S105  this is a file name
    ACL_FILE = "mosquitto_acl_file"
    DYNAMIC_SECURITY = "mosquitto_dynamic_security"
    SQLITE = "mosquitto_persist_sqlite"
    SPARKPLUG = "mosquitto_sparkplug_aware"
    GO_AUTH = "go-auth"


_FILE_OPTIONS = {
    PluginKind.PASSWORD_FILE: "password_file",
    PluginKind.ACL_FILE: "acl_file",
    PluginKind.DYNAMIC_SECURITY: "config_file",
    PluginKind.SQLITE: "db_file",
}
_REMEDY = "if it checks clients, move its users and rules to a password_file and an acl_file; then remove it"


@dataclass(slots=True, eq=False)
class Plugin:
    """A plugin, or a `password_file` or `acl_file` line treated as a plugin. `kind` is None for an unknown plugin."""

    line: Line
    kind: PluginKind | None
    options: list[Line] = field(default_factory=list)
    named_file: Line | None = None

    @classmethod
    def at(cls, line: Line, path: str) -> Plugin:
        name = PureWindowsPath(path.strip()).stem  # PureWindowsPath accepts both slashes and backslashes
        return cls(line, next((kind for kind in PluginKind if kind.value == name), None))

    @property
    def file(self) -> Line:
        """The line that names the data file: the plugin's file option if it has one, or else the plugin's own line."""
        return self.named_file or self.line

    def add_option(self, name: str, line: Line) -> None:
        if self.kind is not None and name.lower() == _FILE_OPTIONS.get(self.kind):
            self.named_file = line
        else:
            self.options.append(line)

    def check(self, report: Report) -> bool:
        """Return whether the plugin can be translated, and report why not."""
        if self.kind is None:
            report.refuse(self.line, _REMEDY)
            return False
        if self.kind is PluginKind.GO_AUTH:
            return True  # `translate_go_auth` checks its options
        for line in self.options:
            report.note(line, "left out: Highway doesn't need this option of the plugin")
        if self.named_file is None and self.kind not in (PluginKind.SQLITE, PluginKind.SPARKPLUG):
            report.error(self.line, f"needs a line `plugin_opt_{_FILE_OPTIONS[self.kind]} FILE` below it")
            return False
        return True
