"""`highway tail`: print the last records of a log, then new ones."""

import contextlib
import sys
import time
from math import inf
from pathlib import Path
from typing import Any

import click

from highway.cli.admin import ask, broker_options, check_topic_filter, in_path
from highway.cli.tables import json_option, print_object
from highway.log_lines import rfc3339

# Delay before the next request when the log had no new records.
INTERVAL_S = 0.2
# Maximum number of records per request.
MAX_RECORDS = 1000


@click.command()
@click.argument("log")
@click.option("-n", "--lines", default=10, type=click.IntRange(min=0), help="Start with the last N records.")
@click.option("--from", "start", metavar="FROM", help="Start here instead: an offset, @TIME, an age (15m), earliest.")
@click.option("-t", "--topic", metavar="FILTER", help="Only records whose topic matches.")
@click.option("-C", "--count", type=click.IntRange(min=1), help="Exit after this many records.")
@broker_options
@json_option
def tail(data_dir: Path, log: str, lines: int, start: str | None, topic: str | None, count: int | None) -> None:
    """Print the last records of LOG, then each new one, until Ctrl-C. Each line has offset, time, topic and payload.

    Unlike `highway sub`, this uses the socket in the broker's data directory and not MQTT. So it needs no listener, no
    password and no permissions. It sees delayed messages when subscribers do.
    """
    if topic is not None:
        check_topic_filter(topic)
    query = {"from": start or (f"-{lines}" if lines else "latest"), "topic": topic}
    path, left = f"logs/{in_path(log)}", count or inf
    with contextlib.suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to end
        while left > 0:
            limit = min(left, MAX_RECORDS)
            end = str(ask(data_dir, "GET", path)["high_watermark"])
            is_new = query["from"] != end
            found = ask(data_dir, "GET", f"{path}/records", **query, until=end, limit=str(limit)) if is_new else []
            for record in found:
                _print(record)
            sys.stdout.flush()
            left -= len(found)
            query["from"] = str(found[-1]["offset"] + 1) if len(found) == limit else end
            if len(found) < limit:
                time.sleep(INTERVAL_S)


def _print(record: dict[str, Any]) -> None:
    payload = record.get("payload", f"base64:{record.get('payload_base64')}")
    when = rfc3339(record["timestamp"])
    print_object(record, [f"{record['offset']} {when} {record['topic']} {payload}"])
