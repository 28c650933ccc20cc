"""Ask one node a question, and return its answer without what may differ between two sites.

The functions take and return the comparison's offsets: see `Offsets`. Commit times are left out.
"""

import csv
import json
import re
from itertools import count

from tests.harness.commands import highway
from tests.harness.http import ask, request
from tests.harness.raw_client5 import RawClient5
from tests.jetstream.sites import export_with_remarks

CALLS_DELETED = "calls older messages deleted"
_RESTORED = 10**10  # where the comparison's offsets continue after a restore
_NEAR = 10_000
_files = count()


class Offsets:
    """Translates a site's offsets. A restore skips more offsets the longer it takes, so two sites continue elsewhere."""

    def __init__(self):
        self.floor = _RESTORED  # where the site has continued

    def of_site(self, position):
        is_restored = isinstance(position, int) and abs(position - _RESTORED) < _NEAR
        return position - _RESTORED + self.floor if is_restored else position

    def compared(self, offset):
        return offset - self.floor + _RESTORED if abs(offset - self.floor) < _NEAR else offset

    def in_text(self, text):
        return re.sub(r"\b\d{6,}\b", lambda number: str(self.compared(int(number[0]))), text)


def _short(text):
    """Replace the padding of large messages with its length."""
    return re.sub(r"x{100,}", lambda padding: f"<{len(padding[0])} x>", text)


def _range(offsets, start, until):
    return [f"--from={offsets.of_site(start)}", *([] if until is None else [f"--until={offsets.of_site(until)}"])]


def _rows_without_commit_times(form, lines):
    """Return the header, if any, and each row as a list of (column, value), because the columns' order counts."""
    rows = csv.DictReader(lines) if form == "csv" else map(json.loads, lines)
    header = lines[:1] if form == "csv" else []
    return [*header, *([item for item in row.items() if item[0] != "commit_ms"] for row in rows)]


def export(node, offsets, form, source, start, until=None):
    file = node.directory / f"export-{next(_files)}.{form}"
    ran = export_with_remarks(node, file, source, *_range(offsets, start, until))
    if not file.exists():
        return {"code": ran.code}
    result = json.loads(offsets.in_text(ran.out.decode()))
    return {
        "code": ran.code,
        "rows": _rows_without_commit_times(form, _short(offsets.in_text(file.read_text())).splitlines()),
        CALLS_DELETED: "older messages" in ran.err,
        **{key: result[key] for key in ("records", "from_offset", "until_offset", "lost", "trimmed")},
    }


def query(node, offsets, log, topic, start, until):
    # A reading has a payload and an offset only if it is read from a message, which depends on the history's spans.
    of_messages = ", payload, log_offset, qos, retain" if log == "tank" else ""
    statement = f"select * exclude (commit_time{of_messages}) from readings order by all"
    words = [f"--log={log}", f"--topic={topic}", *_range(offsets, start, until), "--format=csv"]
    ran = highway("query", statement, *words, "-c", node.config)
    return {"code": ran.code, "rows": _short(offsets.in_text(ran.out.decode())).splitlines()}


def chart(node, _offsets, topic):
    return {"points": [(point["time"], point["value"]) for point in ask(node, f"history?topic={topic}&points=all")]}


def _get(node, offsets, path):
    answer = request(node.data / "admin.sock", f"/api/v1/{path}")
    lines = _short(offsets.in_text(answer.body.decode())).splitlines()
    return answer.status, [json.loads(line) | {"timestamp": None} for line in lines]


def fetch(node, offsets, log, offset):
    status, (body,) = _get(node, offsets, f"logs/{log}/records/{offsets.of_site(offset)}")
    return {"status": status, "body": body}


def records(node, offsets, log, start):
    status, lines = _get(node, offsets, f"logs/{log}/records?from={offsets.of_site(start)}")
    return {"status": status, "rows": lines}


def read_errors(node, _offsets):
    return {"texts": [one["text"] for one in ask(node, "status")["attention"] if "can't be read" in one["text"]]}


def _receive(client, offsets, is_last):
    """Return the messages and the gap notices up to the message for which `is_last` is true."""
    rows, notices = [], []
    while not is_last(message := client.message()):
        if message.topic.startswith("$gap/"):
            notice = json.loads(offsets.in_text(message.payload.decode()))
            notices.append((notice["from"], notice["to"] + 1, notice["reason"]))
        else:
            offset = int(dict(message.all("user_property"))["offset"])
            rows.append((offsets.compared(offset), _short(message.payload.decode())))
    return {"rows": rows, "notices": notices}


def replay(node, offsets, log, start, until):
    limits = {"replay-from": offsets.of_site(start), "replay-until": offsets.of_site(until), "with-offset": 1}
    with RawClient5.connected(node.port, "") as client:
        client.subscribe(("$gap/#", 1), ("$end/#", 1))
        properties = [(name, str(value)) for name, value in limits.items()]
        (code,) = client.subscribe((f"{log}/+", 1), user_property=properties)
        if code >= 0x80:
            return {"code": code}
        return {"code": code, **_receive(client, offsets, lambda message: message.topic == f"$end/{log}")}


def _sleeper(node, log):
    return RawClient5.connected(node.port, f"sleeper-{log}", clean_start=False, session_expiry_interval=86_400)


def begin_session(node, log):
    with _sleeper(node, log) as client:
        client.subscribe(("$gap/#", 1))
        client.subscribe((f"{log}/+", 1), user_property=[("with-offset", "1")])
        client.leave()


def wake(node, offsets, log, last_payload):
    with _sleeper(node, log) as client:
        found = _receive(client, offsets, lambda message: message.payload == last_payload)
        client.ping()
        client.leave()
    return found
