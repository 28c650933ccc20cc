"""Follow the guide "Tenants and fixed topics"."""

import re
import shutil

import pytest
import yaml

from tests.harness.broker_process import SMALL_FILES, BrokerProcess, free_port
from tests.harness.guides import ROOT, Terminal, blocks, commands_of
from tests.harness.http import ask

PAGE = (ROOT / "docs" / "tenants.md").read_text("utf-8")


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("mosquitto_sub"), reason="mosquitto_sub is not installed")
def test_the_guide_works_from_the_first_listener_to_the_resale(tmp_path):
    ports = {usual: str(free_port()) for usual in ("1883", "1884", "1885")}
    page = re.sub(r"\b188[345]\b", lambda usual: ports[usual[0]], PAGE)
    (configuration,) = blocks(page, "yaml")
    (create_passwords, _), (serve, _), *commands = commands_of("".join(blocks(page, "console")))
    broker, terminal = BrokerProcess(tmp_path), Terminal(tmp_path, int(ports["1883"]))
    broker.config.write_text(configuration + yaml.safe_dump({"storage": SMALL_FILES}))
    terminal.run(create_passwords)
    assert serve == f"highway serve -c {broker.config.name}"

    with broker:
        assert not broker.lines(r"(?i)warning.*highway\.yaml")
        functions = "set -o pipefail\n"  # each command has its own shell
        for command, shown in commands:
            if command.startswith("secret()"):
                functions += f"{command}\n"
                continue
            output = terminal.run(functions + command)
            assert not shown or output.splitlines() == shown, command
        assert [one["topic"] for one in ask(broker, "retained?topic=t/%23")["messages"]] == ["t/acme/hall/temp"]
        assert not [one for one in ask(broker, "sessions") if one["client"].startswith("t/globex/")]


def test_the_haproxy_line_differs_from_the_clusters_only_in_its_field():
    (line,) = blocks(PAGE, "")
    assert line.replace("username", "client_identifier") in (ROOT / "examples/cluster/hosts/haproxy.cfg").read_text()
