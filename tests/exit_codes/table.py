"""The programs, the troubles, and the combinations that the help or the manual excludes."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from tests.exit_codes import ledgers, troubles
from tests.exit_codes.ledgers import Ledger
from tests.exit_codes.servers import LOG, TOPIC


@dataclass
class Program:
    """A command line, and what it does.

    In `command`, {port} leads to the broker, {data} is its data directory, and {given} has the ledger's input files.
    `held_at` is the middle of the job: the nth message on the network, or the nth event of `suspended.py`.
    """

    command: str
    does: str
    ledger: Ledger
    held_at: tuple[int, str] = (3, "message")
    retries: bool = False  # after a refusal

    def __post_init__(self):
        self.does = set(self.does.split())
        if self.command.split()[0].endswith(".py"):
            self.does.add("python-example")


@dataclass
class Trouble:
    """It applies to each program that does one of the things in `applies_to`, or both things around a `+`.

    A program that fails must write something like `why` to standard error. `limits` are the broker's.
    """

    applies_to: str
    cause: Callable
    why: str = r"\w"
    limits: dict = field(default_factory=dict)

    def applies(self, program):
        return self.applies_to == "all" or any(set(one.split("+")) <= program.does for one in self.applies_to.split())


@dataclass
class Limit:
    """`source` is a command, whose help has the `sentence`, or a file of the manual."""

    programs: list[str]
    troubles: list[str]
    source: str
    sentence: str


_REFUSED = r"(?i)refuse|authoriz|history|no data from the broker|payload"
_FULL = r"(?i)file too large"
_ANY_SERVER = "mqtt3 mqtt5 http nats admin-socket data-directory"

TROUBLES = {
    "no trouble": Trouble("all", troubles.nothing),
    "refused login": Trouble("mqtt3 mqtt5 http nats", partial(troubles.refusal, what="login"), _REFUSED),
    "refused subscription": Trouble("subscribes", partial(troubles.refusal, what="subscription"), _REFUSED),
    "refused message": Trouble("publishes", partial(troubles.refusal, what="message"), _REFUSED),
    "restart": Trouble(_ANY_SERVER, troubles.restart),
    "kill": Trouble(_ANY_SERVER, troubles.kill),
    # Only MQTT 5 has a Receive Maximum, and a keep alive that the broker sets. `max_inflight` is for the other direction.
    "small Receive Maximum": Trouble("mqtt5+publishes", troubles.nothing, limits={"receive_maximum": 2}),
    "small max_inflight": Trouble("subscribes", troubles.nothing, limits={"max_inflight": 2}),
    "short keep alive": Trouble("mqtt5", troubles.idle_time, limits={"max_keep_alive": f"{troubles.KEEP_ALIVE_S}s"}),
    "full output": Trouble("prints", partial(troubles.full_output, is_unbuffered=False), _FULL),
    "full unbuffered output": Trouble("prints", partial(troubles.full_output, is_unbuffered=True), _FULL),
    "closed output": Trouble("prints", partial(troubles.closed_output, is_unbuffered=False)),
    "closed unbuffered output": Trouble("prints", partial(troubles.closed_output, is_unbuffered=True)),
    "full disk": Trouble("writes", troubles.full_disk, _FULL),
    "link to standard output": Trouble("-o", troubles.linked_output),
    "Ctrl-C": Trouble("all", troubles.ctrl_c),
    "Ctrl-C in the background": Trouble("python-example", troubles.ctrl_c_in_background),
    "second copy": Trouble("all", troubles.second_copy),
}

_PUB = f"highway pub -p {{port}} -t {TOPIC}"
_SUB = f"highway sub -p {{port}} -t {TOPIC}"
_LOAD = "-p {port} -t highway/bench --publishers 1 --window 4 -n 12"
_DATA = "--data-dir {data}"
_SQL = "'select payload from readings order by log_offset'"
_ADDRESS = "127.0.0.1 {port}"
_RATE = rb"this broker .*\.\n"
_FILES = rb": \d+ files, .*\n"
_FIRST = 1, "message"
_READING = 1, r"open .*\.wal'"  # after the checkpoint, and before the messages

# fmt: off
CLIENTS = {
    "pub -f": Program(
        f"{_PUB} -f {{given}}/lines", "mqtt5 publishes", ledgers.Sent([0]), _FIRST),
    "pub -l": Program(
        f"{_PUB} -l", "mqtt5 publishes", ledgers.Piped()),
    "pub -l -q 0": Program(
        f"{_PUB} -l -q 0", "mqtt5 publishes", ledgers.Piped()),
    "pub -l -q 2": Program(
        f"{_PUB} -l -q 2", "mqtt5 publishes", ledgers.Piped()),
    "sub": Program(
        f"{_SUB} -C 12", "mqtt5 subscribes prints", ledgers.Live(follows=True)),
    "sub --from": Program(
        f"{_SUB} --from earliest -q 1 -C 12", "mqtt5 subscribes prints", ledgers.Printed(follows=True)),
    "sub -c -q 0": Program(
        f"{_SUB} -c -i job -q 0 -C 12", "mqtt5 subscribes prints", ledgers.Taken(12, qos=0)),
    "sub -c": Program(
        f"{_SUB} -c -i job -C 5", "mqtt5 subscribes prints", ledgers.Taken(5)),
    "sub -c -q 2": Program(
        f"{_SUB} -c -i job -q 2 -C 5", "mqtt5 subscribes prints", ledgers.Taken(5, published_qos=2)),
    "sub $share": Program(
        "highway sub -p {port} -t $share/workers/jobs/# -C 5", "mqtt5 subscribes prints", ledgers.Shared(5)),
    "fetch": Program(
        f"highway fetch -p {{port}} -W 60 {TOPIC} 11", "mqtt5 subscribes prints", ledgers.Printed([11]), _FIRST),
    "bench publish": Program(
        f"highway bench publish {_LOAD} --seconds 600", "mqtt5 mqtt3 publishes prints",
        ledgers.Counted(report=_RATE)),
    "bench fanout": Program(
        f"highway bench fanout {_LOAD} --subscribers 2", "mqtt3 publishes subscribes prints",
        ledgers.Counted(report=_RATE)),
    "bench replay": Program(
        f"highway bench replay -p {{port}} -t {TOPIC} -n 12 --seconds 600 --json", "mqtt3 subscribes prints",
        ledgers.Replayed()),
}
TOOLS = {
    "tail": Program(
        f"highway tail {LOG} --from earliest -C 12 {_DATA}", "admin-socket prints", ledgers.Printed(follows=True),
        (1, "GET .*/records")),
    "log dump": Program(
        f"highway log dump {LOG} {_DATA}", "data-directory prints", ledgers.Printed(), _READING),
    "export": Program(
        f"highway export jsonl {LOG} {_DATA}", "data-directory prints", ledgers.Printed(), _READING),
    "export -o csv": Program(
        f"highway export csv {LOG} -o out.csv --overwrite {_DATA}", "data-directory writes -o",
        ledgers.Written("out.csv", header=b"offset,"), (2, r"open .*\.partial'")),
    "export -o parquet": Program(
        f"highway export parquet {LOG} -o out.parquet --overwrite {_DATA}", "data-directory writes -o",
        ledgers.Written("out.parquet"), (1, r"rename .*\.partial")),
    "query": Program(
        f"highway query {_SQL} --format csv {_DATA}", "data-directory prints", ledgers.Printed(), _READING),
    "query -o": Program(
        f"highway query {_SQL} -o out.csv {_DATA}", "data-directory writes -o",
        ledgers.Written("out.csv", header=b"payload"), (1, r"rename .*\.partial")),
    "import readings": Program(
        f"highway import readings {{given}}/readings.csv -t meter/hall --apply {_DATA}", "admin-socket publishes prints",
        ledgers.Imported(is_once=True, report=rb"imported \d+ readings\n"), (1, "POST .*/imports(?!/lock)")),
    "import mosquitto": Program(
        "highway import mosquitto {given}/mosquitto/mosquitto.conf --to site", "writes prints",
        ledgers.MovedIn("site", report=rb"imported .*\n"), (1, r"open \('site/.*\.log'")),
    "backup create": Program(
        f"highway backup create backup {_DATA}", "data-directory writes prints",
        ledgers.BackedUp("backup", report=_FILES), (1, r"open \('backup/.*\.wal'")),
    "backup rotate": Program(
        f"highway backup rotate backups --keep 2 {_DATA}", "data-directory writes prints",
        ledgers.BackedUp("backups/2*", report=_FILES), (1, r"open \('backups/.*\.wal'")),
    "backup restore": Program(
        "highway backup restore {given}/backup restored", "writes prints",
        ledgers.Restored("restored", report=_FILES), (1, r"open \('restored/.*\.wal'")),
    "migrate": Program(
        "highway migrate --from {given}/highway.yaml --to {given}/node/highway.yaml", "nats publishes prints",
        ledgers.Migrated(), (4, rf"open .*/{LOG}-.*\.log'")),
}
EXAMPLES = {
    "sensor.py": Program(
        f"sensor.py {_ADDRESS} 2", "mqtt5 publishes", ledgers.Measured([0, 1]), _FIRST),
    "gateway.py": Program(
        f"gateway.py {{given}}/lines {_ADDRESS}", "mqtt5 publishes prints",
        ledgers.Sent(is_once=True, report=rb"12 lines acknowledged\n")),
    "fleet.py": Program(
        f"fleet.py {_ADDRESS} 2", "mqtt5 publishes subscribes prints", ledgers.Commanded()),
    "transform.py": Program(
        f"transform.py {_ADDRESS}", "mqtt5 publishes subscribes prints", ledgers.Transformed()),
    "shared_workers.py": Program(
        f"shared_workers.py anna {_ADDRESS} 5", "mqtt5 subscribes prints", ledgers.Shared(5), retries=True),
    "replay.py": Program(
        f"replay.py {_ADDRESS}", "mqtt5 subscribes prints", ledgers.Printed(is_endless=True), retries=True),
    "reader_with_offset.py": Program(
        f"reader_with_offset.py copy {_ADDRESS} 12", "mqtt3 subscribes writes", ledgers.Copied("copy")),
    "reader_with_offset.mjs": Program(
        f"reader_with_offset.mjs copy {_ADDRESS} 12", "mqtt3 subscribes writes", ledgers.Copied("copy"), retries=True),
    "readings_to_csv.py": Program(
        "readings_to_csv.py http://127.0.0.1:{port}", "http prints", ledgers.Printed(settings={"http": {}})),
}
# fmt: on

PROGRAMS = CLIENTS | TOOLS | EXAMPLES

_OUTPUT = ["full output", "full unbuffered output", "closed output", "closed unbuffered output"]

EXCLUDED = [
    Limit(
        ["sub -c -q 0"],
        ["restart", "kill", *_OUTPUT, "Ctrl-C", "second copy"],
        "highway sub",
        "Messages that arrive with QoS 0 are lost if they aren't printed.",
    ),
    Limit(
        ["pub -l -q 0"],
        ["refused message", "restart", "kill"],
        "highway pub",
        "With QoS 0, a message can be refused or lost unnoticed.",
    ),
    Limit(
        ["transform.py"],
        ["small Receive Maximum"],
        "examples/README.md",
        "`transform.py` needs a `limits.receive_maximum` of at least 20",
    ),
    Limit(
        ["reader_with_offset.py", "reader_with_offset.mjs"],
        ["second copy"],
        "examples/README.md",
        "Run only one `reader_with_offset.*` for each file",
    ),
]

# The combinations of `make test`.
SAMPLE = [
    ("pub -l", "small Receive Maximum"),
    ("sub -c", "closed output"),
    ("sub $share", "kill"),
    ("export", "full unbuffered output"),
    ("gateway.py", "refused message"),
    ("shared_workers.py", "refused subscription"),
]

# All other commands and examples, by the reason why they have no job of sending, receiving or writing messages.
WITHOUT_MESSAGES = {
    "works on the configuration or on users": """
        acl import, acl test, bridge test, completion, config check, config diff, config init, config schema,
        config show, reload, users add, users claims, users generate, users list, users passwd, users rm, users set""",
    "reports a state, in which a payload is at most a preview": """
        alarms list, alarms mutes, backup verify, ban list, bridge list, bridge show, devices, groups list, groups show,
        log gaps, log inspect, log list, log verify, mailbox list, retained list, retention plan, sessions list,
        sessions show, sink list, sink show, status""",
    "asks the broker for one change, and the broker handles the messages": """
        alarms ack, alarms mute, alarms unmute, ban address, ban client, ban rm, ban user, bridge pause, bridge resume,
        bridge retry, bridge seek, groups seek, groups skip, mailbox withdraw, retained rm, sessions disconnect,
        sessions drop, sessions reset, sessions skip, sink pause, sink resume, sink retry, sink seek""",
    "deletes messages, or cuts damage out of a data directory": "log compact, log erase, log repair, retention trim",
    "tries a disk or a sink's target, without a broker's messages": "bench disk, sink test",
    "runs brokers, or a service for them": """
        serve, demo, cluster/cluster.py, cluster/hosts/certificates.sh, cluster/hosts/firewall.sh, docker/entrypoint.py,
        gateway/link.py, web-app/provider.mjs""",
    "is a web page, which has no exit code": "web-app/page/app.js",
}
