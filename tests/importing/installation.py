"""A real mosquitto with its files in one folder, and Highway on what was imported from it."""

import getpass
import shutil
import socket
import subprocess
from contextlib import contextmanager

import pytest

from highway.importing.mosquitto.installation import import_mosquitto
from highway.importing.mosquitto.lines import Report
from tests.harness.broker_process import BrokerProcess, free_port, wait_until

needs_broker = pytest.mark.skipif(not shutil.which("mosquitto"), reason="mosquitto is not installed")


class Installation:
    def __init__(self, directory, lines="allow_anonymous true"):
        self.port = free_port()
        self.folder = directory / "mosquitto"
        self.target = directory / "highway"
        self.conf = self.folder / "mosquitto.conf"
        self.database = self.folder / "mosquitto.db"
        self.report = Report()
        (self.folder / "conf.d").mkdir(parents=True)
        self.conf.write_text(
            f"user {getpass.getuser()}\npersistence true\npersistence_location {self.folder}/\nset_tcp_nodelay true\n"
            f"include_dir {self.folder}/conf.d\n"
        )
        (self.folder / "conf.d" / "site.conf").write_text(f"listener {self.port} 127.0.0.1\n{lines}\n")

    def add_users(self, *names):
        """Write the file `passwd`, in which each password is `secret`."""
        (self.folder / "passwd").write_text("".join(f"{name}:secret\n" for name in names))
        subprocess.run(["mosquitto_passwd", "-U", self.folder / "passwd"], check=True, capture_output=True)

    @contextmanager
    def mosquitto(self):
        def is_listening():
            assert process.poll() is None, "mosquitto has ended"
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.port)) == 0

        with subprocess.Popen(["mosquitto", "-c", self.conf], cwd=self.folder) as process:
            try:
                wait_until(is_listening)
                yield
            finally:
                process.terminate()

    def run_import(self):
        return import_mosquitto(self.conf, self.target, self.report)

    def highway(self):
        broker = BrokerProcess(self.target.parent)
        broker.config, broker.port = self.target / "highway.yaml", self.port
        return broker

    def files(self):
        return {path: (path.read_bytes(), path.stat().st_mode) for path in self.folder.rglob("*") if path.is_file()}
