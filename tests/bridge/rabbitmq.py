"""Run RabbitMQ with its MQTT plugin. A start takes ten seconds, so tests share a server.

It needs conda-forge's `rabbitmq-server`. The variable RABBITMQ_BIN names its folder of programs, if that isn't the one
into which `.ci/run` installs it. All listeners are on 127.0.0.1, and all MQTT settings have their defaults.
"""

import base64
import contextlib
import hashlib
import json
import os
import subprocess
from pathlib import Path

from tests.harness.broker_process import free_port, wait_until

PROGRAMS = Path(os.environ.get("RABBITMQ_BIN", "/opt/rabbitmq-server/bin"))
IS_INSTALLED = (PROGRAMS / "rabbitmq-server").exists()
NOT_INSTALLED = "RabbitMQ is not installed (conda-forge: rabbitmq-server; see RABBITMQ_BIN)"
START_S = 480  # on a crowded machine, a start has taken 100 s

# Anonymous clients are the user `guest`, who may do everything. USER may use no topic that has the level `denied`.
USER, PASSWORD = "gateway", "secret"
# The queue of a session whose client id ends in SMALL refuses messages once it has SMALL_QUEUE of them.
SMALL, SMALL_QUEUE = "small", 25

_ERLANG_ARGUMENTS = "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}"


def _user(name, password):
    salt = os.urandom(4)
    hashed = base64.b64encode(salt + hashlib.sha256(salt + password.encode()).digest()).decode()
    return {"name": name, "password_hash": hashed, "hashing_algorithm": "rabbit_password_hashing_sha256", "tags": []}


def _definitions():
    allowed = r"^(?!.*\.denied\b)"  # permissions match routing keys, whose levels are separated by dots
    everything = {"vhost": "/", "configure": ".*", "read": ".*", "write": ".*"}
    small_queue = {"max-length": SMALL_QUEUE, "overflow": "reject-publish"}
    return {
        "vhosts": [{"name": "/"}],
        "users": [_user("guest", "guest"), _user(USER, PASSWORD)],
        "permissions": [{"user": name, **everything} for name in ("guest", USER)],
        "topic_permissions": [{"user": USER, "vhost": "/", "exchange": "amq.topic", "read": allowed, "write": allowed}],
        "policies": [
            {"vhost": "/", "name": SMALL, "pattern": f"{SMALL}qos1$", "apply-to": "queues", "definition": small_queue}
        ],
    }


def _configure(directory, port):
    """Write the configuration, and return the server's environment."""
    settings = [
        "listeners.tcp = none",
        f"mqtt.listeners.tcp.1 = 127.0.0.1:{port}",
        "distribution.listener.interface = 127.0.0.1",
        "log.console = true",
        "log.file = false",
        "definitions.import_backend = local_filesystem",
        f"definitions.local.path = {directory / 'definitions.json'}",
    ]
    (directory / "rabbitmq.conf").write_text("\n".join(settings) + "\n")
    (directory / "definitions.json").write_text(json.dumps(_definitions()))
    (directory / "plugins").write_text("[rabbitmq_mqtt].\n")
    return {
        "PATH": f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}",
        "HOME": str(directory),
        "LANG": "C.UTF-8",
        "ERL_EPMD_PORT": str(free_port()),
        "RABBITMQ_NODENAME": "test@localhost",
        "RABBITMQ_DIST_PORT": str(free_port()),
        "RABBITMQ_CONFIG_FILE": str(directory / "rabbitmq.conf"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "plugins"),
        "RABBITMQ_MNESIA_BASE": str(directory / "data"),
        "RABBITMQ_LOG_BASE": str(directory),
        "RABBITMQ_ALLOW_INPUT": "1",  # the script then becomes the server, so that one signal stops it
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": f"-noinput +S 1 +sbwt none {_ERLANG_ARGUMENTS}",
    }


@contextlib.contextmanager
def running(directory, port):
    """Run RabbitMQ for MQTT clients at a port of 127.0.0.1. Its data stays in `directory`, and the end is a kill."""
    assert IS_INSTALLED, NOT_INSTALLED
    environment, log = _configure(directory, port), directory / "rabbitmq.log"
    # Erlang would start its name server as a daemon, which outlives the test.
    name_server = ["epmd", "-port", environment["ERL_EPMD_PORT"], "-address", "127.0.0.1"]
    with contextlib.ExitStack() as stack:
        output = stack.enter_context(log.open("wb"))
        for command in (name_server, ["rabbitmq-server"]):
            process = stack.enter_context(subprocess.Popen(command, env=environment, stdout=output, stderr=output))
            stack.callback(process.kill)

        def has_started():
            assert process.poll() is None, log.read_text()
            return "Server startup complete" in log.read_text()  # the port opens before the users exist

        wait_until(has_started, timeout=START_S, every=0.1, what="the start of RabbitMQ")
        yield
