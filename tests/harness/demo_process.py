"""`highway demo` as a process. Its usual ports are replaced, because other tests expect nothing on 1883."""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from tests.harness.broker_process import free_port, wait_until
from tests.harness.timing import PATIENCE_S

LAUNCHER = """
from highway.cli import main
from highway.cli.commands import demo
from highway.cli.demo import site
site._USUAL_MQTT_PORT, site._USUAL_HTTP_PORT = {ports}
demo._STEP_S = {step_s}
main.main()
"""


class Demo:
    """A running demo. `home` is its working directory, home folder and temporary folder."""

    def __init__(self, process, home, output):
        self.process = process
        self.home = home
        self.output = output

    def printed(self):
        return self.output.read_text("utf-8")

    def wait_for(self, pattern):
        wait_until(lambda: re.search(pattern, self.printed()) or self.process.poll() is not None)
        found = re.search(pattern, self.printed())
        assert found, self.printed()
        return found

    @property
    def port(self):
        return int(self.wait_for(r"MQTT +127\.0\.0\.1:(\d+)\n")[1])

    @property
    def http_port(self):
        return int(self.wait_for(r"http://127\.0\.0\.1:(\d+)/")[1])

    @property
    def data(self):
        return Path(self.wait_for(r"Files +(.+)\n")[1]) / "data"

    def stop(self, number=signal.SIGTERM):
        self.process.send_signal(number)
        return self.process.wait(PATIENCE_S)


@contextmanager
def running_demo(folder, *, python=sys.executable, ports=None, step_s=0.05, variables=(), options=()):
    home, output = folder / "home", folder / "output"
    home.mkdir(exist_ok=True)
    script = LAUNCHER.format(ports=ports or (free_port(), free_port()), step_s=step_s)
    environment = os.environ | {"HOME": str(home), "TMPDIR": str(home)} | dict(variables)
    with output.open("w") as file:
        command = [python, "-c", script, "demo", *options]
        process = subprocess.Popen(command, cwd=home, env=environment, stdout=file, stderr=file)
    demo = Demo(process, home, output)
    try:
        yield demo
    finally:
        demo.stop()
