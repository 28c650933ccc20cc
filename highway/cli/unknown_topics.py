"""Tell the operator that a valid topic filter matches no topic. Mostly it is misspelt."""

import re
from contextlib import suppress
from pathlib import Path

from highway.cli.admin_socket import ask
from highway.cli.exits import CommandError
from highway.cli.output import remark
from highway.mqtt.topics import matches
from highway.typos import filter_mistake

TOPIC_ADVICE = "topics are case-sensitive, and `highway devices` lists them"
_MAX_ROWS = 200  # a filter that resembles more topics than this gets no remark


def explain_empty_result(data_dir: Path, topic_filter: str, start: str, until: str | None) -> None:
    """Print a remark if --topic is the likely reason why a command has found nothing. Reads no log."""
    if start == "earliest" and until in (None, "latest"):
        remark(f"highway: no readable message matches --topic {topic_filter!r}; {TOPIC_ADVICE}")
    elif not topic_filter.startswith("$"):  # an empty period is normal, so ask whether there is such a device
        remark_if_unknown(data_dir, topic_filter)


def remark_if_unknown(data_dir: Path, topic_filter: str) -> None:
    """Print a remark if no known topic matches. This is no error, because the sensor may publish later."""
    fixed_part = max(re.split(r"[+#]", topic_filter), key=len).strip("/")
    if not fixed_part or filter_mistake(topic_filter):  # `check_topic_filter` has named such a mistake
        return
    with suppress(CommandError):  # the command itself has succeeded
        page = ask(data_dir, "GET", "devices", search=fixed_part, limit=str(_MAX_ROWS))
        topics = [row["topic"] for row in page["devices"] if row["topic"]]
        is_complete = page["complete"] and page["total"] <= _MAX_ROWS
        if is_complete and not any(matches(topic_filter.encode(), topic.encode()) for topic in topics):
            advice = f"a similar topic is {min(topics)!r}" if topics else TOPIC_ADVICE
            remark(f"highway: the filter {topic_filter!r} matches no known topic; {advice}")
