"""Run every `highway serve` line of the manual and the examples, and check that its page's configuration is in effect.

No argument is added or removed. Only the machine is simulated: the usual ports become free ones, absolute paths move
below a temporary folder, and `sudo` is dropped. A page with a new line fails until `CASES` has a function for it.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
import yaml

from highway.config import Source
from highway.config.files.yaml_output import shown_tree
from tests.harness.broker_process import PROGRAM, free_port, wait_until
from tests.harness.certificates import Authority
from tests.harness.commands import highway, output_of
from tests.harness.guides import CODE_BLOCK, ROOT, blocks, section
from tests.harness.http import request
from tests.harness.issuer import Issuer
from tests.harness.timing import PATIENCE_S
from tests.jetstream import server

PAGES = [*ROOT.glob("docs/*.md"), *(path for path in ROOT.glob("examples/**/*.md") if "node_modules" not in path.parts)]
# Options may precede the command. A Compose file has `command:` in place of the program's name.
SERVE = re.compile(r"\b(?:highway|command:) +((?:-\S+ +(?:\S+ +)?)*serve(?![\w`-])[^\n&;|>#]*)")
# In the prose of these pages, `highway serve` without arguments is the command's name, and not a step.
NAMING_PAGES = {f"docs/{name}.md" for name in ("cluster", "command-reference", "embedding", "upgrading")}
USUAL_PORT = re.compile(r"\b(?:188[345]|808[03]|8883)\b")


def read(name):
    return (ROOT / name).read_text("utf-8")


def serve_lines(text, *, names_command=False):
    """Return the arguments of each `highway serve` in a page's code blocks, and then of those in its prose."""
    code = [block.replace("\\\n", " ") for _, _, block in CODE_BLOCK.findall(text)]
    spans = [" ".join(span.split()) for span in re.findall(r"`([^`]+)`", CODE_BLOCK.sub("", text))]
    names = {"highway serve"} if names_command else set()
    return [line.strip() for part in code + [one for one in spans if one not in names] for line in SERVE.findall(part)]


def lines_of(page):
    return serve_lines(read(page), names_command=page in NAMING_PAGES)


class Expected(NamedTuple):
    """The broker that a page describes. Paths and ports are written as in the page."""

    file: str | None  # None is the built-in configuration
    data: str
    port: int = 1883
    is_open: bool = True  # whether a client needs no password


class Machine:
    """A folder that is both the reader's working directory and `/`."""

    def __init__(self, folder, cleanup):
        self.folder = folder
        self.cleanup = cleanup
        self.ports = defaultdict(free_port)
        self.variables = {"HIGHWAY__STORAGE__JOURNAL_FILE_BYTES": "4MiB", "HIGHWAY__STORAGE__RESERVE_BYTES": "1MiB"}

    def path(self, name):
        return self.folder / name.lstrip("/")

    def move_ports(self, text):
        return USUAL_PORT.sub(lambda port: str(self.ports[int(port[0])]), text)

    def write(self, name, text=""):
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        self.path(name).touch(0o600)
        self.path(name).write_text(self.move_ports(text))

    def move_default_ports(self):
        self.variables["HIGHWAY__LISTENERS__LOCAL__PORT"] = str(self.ports[1883])
        self.variables["HIGHWAY__HTTP__PORT"] = str(self.ports[8080])

    @contextmanager
    def serving(self, line):
        """Run `highway` with the arguments in `line`. The block begins when the broker is ready."""
        words = [self.path(word) if word.startswith("/") else word for word in shlex.split(self.move_ports(line))]
        output = self.folder / "output"
        with output.open("w") as file:
            environment = os.environ | self.variables
            process = subprocess.Popen([*PROGRAM, *words], cwd=self.folder, env=environment, stdout=file, stderr=file)
        try:
            wait_until(lambda: "highway: ready" in output.read_text() or process.poll() is not None)
            assert process.poll() is None, output.read_text()
            yield
        finally:
            process.terminate()
            process.wait(PATIENCE_S)

    def check(self, line, expected):
        """Run a line, and compare the running broker with the one that the page describes."""
        file = expected.file and self.path(expected.file)
        with self.serving(line):
            socket = self.path(expected.data) / "admin.sock"
            assert socket.exists(), f"`highway {line}` ignores the page's data directory"
            running = request(socket, "/api/v1/config").json()
            if file:
                assert self.folder / running["source"] == file, f"`highway {line}` ignores the page's file"
            written = json.loads(json.dumps(shown_tree(Source(file, environ=self.variables).load())))
            for key in ("auth", "topics", "limits", "storage", "bridges"):
                assert running["effective"].get(key) == written.get(key), key
            ran = highway("pub", "-h", "127.0.0.1", "-p", self.ports[expected.port], "-q", "1", "-t", "test", "-n")
            assert ran.code == 0 if expected.is_open else "not authorized" in ran.err.lower(), ran.err


@pytest.fixture
def machine(tmp_path):
    with ExitStack() as cleanup:
        yield Machine(tmp_path.resolve(), cleanup)


# Each of these functions does what the reader has done before a line, and returns the broker that should then run.


def built_in(machine, port=1883):
    machine.move_default_ports()
    return Expected(None, "highway-data", port)


def initialised(machine, file="highway.yaml"):
    machine.move_default_ports()
    folder = machine.path(file).parent
    output_of("config", "init", folder)
    (folder / "highway.yaml").rename(machine.path(file))
    return Expected(file, str(Path(file).with_name("highway-data")))


def network_site(machine):
    machine.move_default_ports()
    machine.variables["HIGHWAY__LISTENERS__SECURE__BIND"] = "127.0.0.1"
    machine.variables["HIGHWAY__LISTENERS__SECURE__PORT"] = str(machine.ports[8883])
    output_of("config", "init", machine.folder, "--network", "broker.example")
    return Expected("highway.yaml", "highway-data", is_open=False)


def installed(machine):
    return initialised(machine, "/etc/highway/highway.yaml")


def restarted(machine):
    expected = initialised(machine)
    with machine.serving(f"serve -c {expected.file}"):
        return expected


def restored(machine, original, data):
    expected = original(machine)
    with machine.serving(f"serve -c {expected.file}"):
        output_of("backup", "create", machine.path("backup"), "--data-dir", machine.path(expected.data))
    shutil.rmtree(machine.path(expected.data))
    output_of("backup", "restore", machine.path("backup"), machine.path(data))
    return expected._replace(data=data, port=1885)


def customers(machine):
    machine.move_default_ports()
    machine.write("highway.yaml", blocks(read("docs/customers.md"), "yaml")[0])
    machine.write("passwd")
    machine.write("http-token", "0123456789abcdef" * 3)
    return Expected("highway.yaml", "data", is_open=False)


def tenants(machine):
    machine.write("highway.yaml", blocks(read("docs/tenants.md"), "yaml")[0])
    machine.write("passwd")
    return Expected("highway.yaml", "data", is_open=False)


def web_app(machine):
    issuer = machine.cleanup.enter_context(Issuer())
    machine.variables["HIGHWAY__AUTH__JWT__ISSUER"] = issuer.url
    machine.write("highway.yaml", read("examples/web-app/highway.yaml"))
    machine.write("passwd")
    return Expected("highway.yaml", "web-app-data", is_open=False)


def gateway_example(machine, name, port):
    for file in ("central.yaml", "gateway.yaml"):
        machine.write(file, read(f"examples/gateway/{file}"))
    return Expected(f"{name}.yaml", f"{name}-data", port)


def gateway_on_one_machine(machine):
    bridges = blocks(section(read("docs/gateways.md"), "Set up a gateway"), "yaml")[0]
    settings = yaml.safe_load(read("config/gateway.yaml")) | yaml.safe_load(bridges) | {"data_dir": "highway-data"}
    settings["listeners"]["plant"]["port"] = 1884
    settings["bridges"]["central"]["addresses"] = ["127.0.0.1:8883"]
    machine.write("highway.yaml", yaml.safe_dump(settings))
    machine.write("site7.password", "SECRET")
    Authority(machine.folder).server("centre")
    return Expected("highway.yaml", "highway-data", 1884)


def imported(machine, folder):
    machine.write("passwd")
    settings = f"listener {machine.ports[1883]} 127.0.0.1\npassword_file {machine.path('passwd')}\n"
    machine.path("mosquitto.conf").write_text(settings)
    output_of("import", "mosquitto", machine.path("mosquitto.conf"), "--to", machine.path(folder))
    return Expected(f"{folder}/highway.yaml", f"{folder}/highway-data", is_open=False)


def cluster_node(machine):
    if not shutil.which(server.PROGRAM):
        pytest.skip("nats-server is not installed")
    nats = server.NatsServer()
    machine.cleanup.callback(nats.end)
    storage = {"engine": "jetstream", "servers": [nats.url], "monitors": [nats.monitor], "replicas": 1}
    machine.write("cluster.yaml", yaml.safe_dump({"storage": storage, "auth": {"anonymous": True}}))
    machine.move_default_ports()
    return Expected("cluster.yaml", "highway-data")


# One function for each line of a page, in the order of `serve_lines`.
CASES = {
    "docs/bridges.md": [gateway_on_one_machine],
    "docs/cluster.md": [cluster_node],
    "docs/command-reference.md": [built_in, installed, partial(built_in, port=1884)],
    "docs/configuration.md": [partial(initialised, file="FILE")],
    "docs/customers.md": [customers],
    "docs/from-mosquitto.md": [
        partial(imported, folder="/mosquitto/data/highway"),
        partial(imported, folder="/srv/highway"),
    ],
    "docs/getting-started.md": [network_site],
    "docs/history.md": [restarted],
    "docs/installing.md": [network_site],
    "docs/operations.md": [partial(restored, original=installed, data="/srv/trial")],
    "docs/restore.md": [partial(restored, original=installed, data="/var/lib/highway")],
    "docs/tenants.md": [tenants],
    "docs/tokens.md": [web_app],
    "examples/gateway/README.md": [
        partial(gateway_example, name="central", port=1884),
        partial(gateway_example, name="gateway", port=1883),
    ],
}


def test_every_serve_line_has_a_case():
    pages = [page.relative_to(ROOT).as_posix() for page in PAGES]
    counts = {page: len(lines) for page in pages if (lines := lines_of(page))}
    assert counts == {page: len(cases) for page, cases in CASES.items()}, "give each line a function in CASES"


@pytest.mark.sampled
@pytest.mark.parametrize(("page", "number"), [(page, number) for page in CASES for number in range(len(CASES[page]))])
def test_a_serve_line_starts_the_broker_that_its_page_describes(machine, page, number):
    machine.check(lines_of(page)[number], CASES[page][number](machine))


@pytest.mark.parametrize("case", [customers, initialised])
def test_a_first_start_without_the_configuration_file_is_detected(machine, case):
    with pytest.raises(AssertionError, match="ignores the page's"):
        machine.check("serve", case(machine))


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("Run `highway\nserve`.", "serve"),
        ("```console\n$ sudo highway -c a.yaml serve &\n```", "-c a.yaml serve"),
        ("1. Run:\n\n   ```sh\n   cd site && .venv/bin/highway serve \\\n   -c a.yaml\n   ```", "serve -c a.yaml"),
        ("```yaml\ncommand: serve -c a.yaml\n```", "serve -c a.yaml"),
    ],
)
def test_a_serve_line_is_found_in_each_notation(text, line):
    assert [found.split() for found in serve_lines(text)] == [line.split()]
