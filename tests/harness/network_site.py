"""Follows the steps that `highway config init --network` prints."""

import http.client
import json
import os
import re
import ssl
import subprocess
from contextlib import closing, contextmanager

from tests.harness.broker_process import PROGRAM, free_port, wait_until
from tests.harness.timing import PATIENCE_S


def secrets_in(printed):
    return dict(re.findall(r"^  (\w+) +(\w{26}) ", printed, re.MULTILINE))


def steps_in(printed):
    """Return the command that starts the broker, the one that publishes, and the token."""
    return re.findall(r"^     (.+)$", printed, re.MULTILINE)


def on_loopback():
    """Return an environment that moves a new site to free ports of 127.0.0.1."""
    ports = {f"HIGHWAY__{key}__PORT": str(free_port()) for key in ("LISTENERS__LOCAL", "LISTENERS__SECURE", "HTTP")}
    binds = {f"HIGHWAY__{key}__BIND": "127.0.0.1" for key in ("LISTENERS__SECURE", "HTTP")}
    small = {"HIGHWAY__STORAGE__JOURNAL_FILE_BYTES": "4MiB", "HIGHWAY__STORAGE__RESERVE_BYTES": "1MiB"}
    return os.environ | ports | binds | small


@contextmanager
def serving(command, folder, environment):
    output = folder / "output"
    with output.open("w") as file:
        process = subprocess.Popen(f"exec {command}", shell=True, cwd=folder, env=environment, stderr=file)
    try:
        wait_until(lambda: "highway: ready" in output.read_text() or process.poll() is not None)
        assert process.poll() is None, output.read_text()
        yield
    finally:
        process.terminate()
        process.wait(PATIENCE_S)


def chart(environment, token, cafile=None):
    """Return the values of the first sensor's chart, or the HTTP status of a refusal."""
    port = int(environment["HIGHWAY__HTTP__PORT"])
    if cafile is None:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)
    else:
        context = ssl.create_default_context(cafile=cafile)
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=PATIENCE_S, context=context)
    with closing(connection):
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        connection.request("GET", "/api/v1/history?topic=greenhouse/north", headers=headers)
        with connection.getresponse() as answer:
            return [point["value"] for point in json.load(answer)] if answer.status == 200 else answer.status


def follow_printed_steps(folder, *, program=PROGRAM, options=()):
    """Create a site, and check that the steps work, and that nothing works without the right secret."""

    def exit_code(command, user):
        command = command.replace("-p 8883", f"-p {environment['HIGHWAY__LISTENERS__SECURE__PORT']}")
        typed = secrets_in(printed)[user].encode()
        return subprocess.run(command, shell=True, cwd="/", input=typed, timeout=PATIENCE_S, check=False).returncode

    init = [*program, "config", "init", folder.name, "--network", "broker.example", *options]
    printed = subprocess.check_output(init, cwd=folder.parent, text=True, timeout=PATIENCE_S)
    serve, publish, token = steps_in(printed)
    environment = on_loopback()
    cafile = folder / "server.pem" if "--https" in options else None
    with serving(serve.removeprefix("sudo "), folder.parent, environment):
        assert exit_code(publish, "north") == 0
        assert exit_code(publish, "south") == 6
        assert exit_code(publish.replace("-u north", "-u south"), "south") == 6
        assert exit_code(publish.replace("-u north -P", ""), "north") == 6
        assert chart(environment, token, cafile) == [21.5]
        assert chart(environment, None, cafile) == 401
