"""Check that the benchmark of bytecodes works. `test_steady_costs.py` limits the counts of the broker."""

import json
import socket
import subprocess
import sys

from tests.benchmarks import bytecodes
from tests.benchmarks.bytecode_loads import LOADS
from tests.benchmarks.bytecodes import Cost
from tests.benchmarks.fleet_clients import Clients

# It takes the place of Highway. Its thread runs from the start, and calls `step` as often as each line of input says.
PROGRAM = """
import sys, threading

def step():
    return None

def work():
    for line in sys.stdin:
        for _ in range(int(line)):
            step()
        print(flush=True)

threading.Thread(target=work).start()
"""


def test_a_running_thread_is_counted_only_after_the_request(tmp_path, monkeypatch):
    def run_steps(count):
        print(count, file=program.stdin, flush=True)
        program.stdout.readline()

    monkeypatch.chdir(tmp_path)  # the path of a Unix socket must be short
    (tmp_path / "highway.py").write_text(PROGRAM)
    command = [sys.executable, "-P", bytecodes.COUNTER, "socket"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        subprocess.Popen(command, env={"PYTHONPATH": str(tmp_path)}, **pipes) as program,
        socket.socket(socket.AF_UNIX) as counter,
        counter.makefile() as answers,
    ):
        run_steps(7)
        counter.connect("socket")
        answers.readline()
        run_steps(100)
        counter.shutdown(socket.SHUT_WR)
        counts = {name: (executed, calls) for _, name, executed, calls in json.load(answers)}
    assert counts["step"] in ((200, 100), (100, 100))  # some versions of Python return a constant with one bytecode
    assert counts["work"][0] > 500
    assert counts["work"][1] == 0


def test_the_loads_are_counted_in_the_files_of_the_broker():
    def run_all(first, count):  # with one broker, because its start takes most of the time
        for load in LOADS.values():
            with Clients(first.port, websocket_port=first.websocket_port) as clients:
                load(clients, count)()

    costs = bytecodes.measure(lambda clients, count: lambda: run_all(clients, count), 5, settle_s=0)
    own = [cost for cost in costs if cost.file.startswith("highway/")]
    assert sum(cost.bytecodes for cost in own) > sum(cost.calls for cost in own) > 0


def test_the_report_adds_up_the_functions_of_a_file():
    costs = [Cost("a.py", "f", 30, 1), Cost("b.py", "g", 1000, 2), Cost("b.py", "h", 200, 0.5)]
    lines = bytecodes.report("wake", costs, ["file"], top=1)
    assert [line.split() for line in lines] == [["1,230", "3.5", "wake"], ["1,200", "2.5", "b.py"], []]
