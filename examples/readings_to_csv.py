"""Read a log over HTTP. Print its readings as CSV, and statistics of their numbers on standard error."""

import csv
import json
import statistics
import sys
from collections import defaultdict
from urllib.parse import quote
from urllib.request import urlopen

url, log, start = [*sys.argv[1:], *["http://127.0.0.1:8080", "telemetry", "earliest"][len(sys.argv) - 1 :]]


def as_text(name):
    """Return a name that neither a terminal nor a spreadsheet interprets."""
    text = "".join(char if char.isprintable() else repr(char)[1:-1] for char in name)
    return f"'{text}" if text.lstrip().startswith(("=", "+", "-", "@")) else text


rows, values = csv.writer(sys.stdout), defaultdict(list)
rows.writerow(["offset", "timestamp", "topic", "field", "value"])
with urlopen(f"{url}/api/v1/logs/{log}/records?from={quote(start)}") as lines:  # one JSON object in each line
    for line in lines:
        record = json.loads(line)
        try:
            reading = json.loads(record["payload"])
        except (KeyError, ValueError, RecursionError):
            continue  # not JSON
        for field, value in reading.items() if isinstance(reading, dict) else ():
            if isinstance(value, int | float) and abs(value) < 1e300:  # not NaN, and no sum overflows
                names = as_text(record["topic"]), as_text(field)
                rows.writerow([record["offset"], record["timestamp"], *names, value])
                values[names].append(float(value))
for (topic, field), numbers in sorted(values.items()):
    spread = statistics.stdev(numbers) if len(numbers) > 1 else 0.0
    print(f"{topic} {field}: n={len(numbers)} mean={statistics.fmean(numbers):.3f} stdev={spread:.3f}", file=sys.stderr)
