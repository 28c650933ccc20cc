"""Drop 100,000 offline sessions with `highway sessions drop --user`, while another client sends pings.

It prints how long the preview and the drop take, the first node's CPU time, and the longest wait for a ping.
"""

import argparse
import json
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import psutil

from tests.harness.access import SiteBroker, add_users
from tests.harness.commands import highway
from tests.harness.http import ask
from tests.harness.stored_state import copy_session
from tests.jetstream.processes import storage_of
from tests.jetstream.server import NatsServer


def store_sessions(folder, auth, count):
    """Return a stopped broker with offline sessions."""
    login = add_users(folder / "passwd", "acme-1")["acme-1"]
    with SiteBroker(folder, auth=auth) as broker:
        client = broker.client("pump", clean=False, **login)
        client.subscribe(("c/acme/pump", 1))
        client.disconnect()
    copy_session(broker.data, "pump", count - 1)
    return broker


def migrate(single, auth, count, stack):
    """Move a broker's data to a NATS server, and return stopped nodes for it."""
    stack.callback((server := NatsServer()).end)
    nodes = []
    for number in range(count):
        (single.directory / str(number)).mkdir()
        nodes.append(SiteBroker(single.directory / str(number), auth=auth, storage=storage_of(server)))
    ran = highway("migrate", "--from", single.config, "--to", nodes[0].config)
    assert ran.code == 0, ran.err
    return nodes


def report_drop(broker, *words):
    with ThreadPoolExecutor(1) as pool, broker.client("bystander") as bystander:
        began, longest_s = time.monotonic(), 0.0
        cpu_times = psutil.Process(broker.process.pid).cpu_times
        cpu_before_s = sum(cpu_times()[:2])
        command = pool.submit(broker.run, "sessions", "drop", "--user", "acme-*", "--json", *words)
        while not command.done():
            sent = time.monotonic()
            bystander.ping()
            longest_s = max(longest_s, time.monotonic() - sent)
            time.sleep(0.005)
    ran = command.result()
    assert (ran.code, ran.err) == (0, ""), ran.err
    sys.stdout.write(
        f"{'drop' if words else 'preview'}: {json.loads(ran.out)['count']:,} sessions in {time.monotonic() - began:.1f} s; "
        f"CPU time {sum(cpu_times()[:2]) - cpu_before_s:.1f} s; the longest ping took {longest_s * 1000:.0f} ms\n"
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sessions", type=int, default=100_000)
    parser.add_argument("--nodes", type=int, default=1, help="more than one need nats-server")
    options = parser.parse_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        auth = {"password_file": str(folder / "passwd"), "anonymous": True}
        single = store_sessions(folder, auth, options.sessions)
        nodes = [single] if options.nodes == 1 else migrate(single, auth, options.nodes, stack)
        for node in nodes:
            node.edit(limits={"max_sessions": options.sessions + 1})
            stack.enter_context(node)
        report_drop(nodes[0])
        report_drop(nodes[0], "--apply")
        assert not ask(nodes[0], "user-sessions?user=*")["count"]


if __name__ == "__main__":
    main()
