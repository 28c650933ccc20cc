"""The topics and clients of a site where nobody has tuned anything, and its configuration file."""

from functools import cache
from typing import NamedTuple

from highway.config.files.yaml_loader import load_yaml
from highway.config.sources import Source
from tests.broker.model.untuned import sizes

HOUR_S, DAY_S = 3600, 86_400
READINGS = ("plant/north/level", "plant/south/level", "shed/level")
JOBS = ("jobs/resize", "jobs/mail")
SHARE = "$share/team/jobs/#"
DEVICES = ("heater", "vent")
COMMANDS = tuple(f"box/{device}/set" for device in DEVICES)
SETPOINTS = ("plant/north/setpoint", "shed/setpoint")  # commands without a mailbox, which sessions read


class Client(NamedTuple):
    topic_filter: str
    qos: int
    version: int
    is_persistent: bool


READERS = {
    "archive": Client("plant/#", 1, 5, is_persistent=True),
    "gardener": Client("shed/#", 1, 4, is_persistent=True),
    "display": Client("+/north/#", 0, 4, is_persistent=True),
    "billing": Client("+/+/level", 2, 5, is_persistent=True),
}
WORKERS = {
    "script": Client(SHARE, 0, 4, is_persistent=False),
    "pod": Client(SHARE, 0, 5, is_persistent=False),
    "clerk": Client(SHARE, 0, 5, is_persistent=True),
    "careful": Client(SHARE, 2, 4, is_persistent=True),
    "temp": Client(SHARE, 2, 5, is_persistent=False),
}
FIRMWARE = {
    "heater": Client("box/heater/#", 0, 4, is_persistent=False),
    "vent": Client("box/vent/#", 0, 5, is_persistent=True),
}


class File(NamedTuple):
    """All that the operator writes. The topics without an entry go to the log `other`."""

    entries: tuple = ()  # the first levels of the topics that have an entry, besides the commands
    command_life_days: int = 7
    is_named: bool = False
    nodes: int = 0  # of a cluster

    @property
    def text(self):
        lines = [
            "topics:",
            f'  - {{topic: "box/#", mailbox: "box/%c/#", expires_after: {self.command_life_days}d}}',
            *(f'  - {{topic: "{level}/#"}}' for level in self.entries),
        ]
        if self.is_named:
            lines.append('groups: {team: {topic: "jobs/#"}}')
        if self.nodes:
            lines.append('storage: {engine: jetstream, servers: ["nats://127.0.0.1:4222"]}')
        return "\n".join(lines)


@cache
def settings_of(file):
    """Load a file with the product's own code, so that its defaults apply."""
    return Source(values=load_yaml(file.text, "highway.yaml").plain(), environ={}).load()


class FileConfiguration:
    """Gives a harness of a `Site` its logs and settings from a `File`.

    For `is_scaled`, see `sizes`. Without `has_room`, readers depend on the copies of flood protection.
    """

    def __init__(self, *callbacks, entries=(), command_life_days=7, is_named=False, **options):
        is_scaled, has_room = options.pop("is_scaled", False), options.pop("has_room", True)
        self.scale = sizes.SCALE if is_scaled else 1
        self.most_room_bytes = sizes.MOST_ROOM_BYTES // self.scale * has_room
        self.file = File(tuple(entries), command_life_days, is_named, options.get("nodes", 0))
        super().__init__(*callbacks, **options)
        if is_scaled:
            sizes.scale_constants(self._patches)
        if not has_room:
            self._patches.setattr("highway.storage.log.spared.MOST_BYTES", 0)

    def _configure_logs(self):
        settings = settings_of(self.file)
        self.logs = [sizes.scaled(log, self.scale) for log in settings.logs]
        self.settings = settings.broker
