"""`highway bridge`: show the bridges and sinks of the running broker, pause them, and test where a topic goes."""

from pathlib import Path
from typing import Any

import click

from highway.cli.admin import ask, broker_options, check_topic_name, config_option, in_path, parse_position
from highway.cli.exits import CommandError, Exit
from highway.cli.tables import json_option, number, print_object, print_objects, size, span, table
from highway.log_lines import counted


@click.group()
def bridge() -> None:
    """Show, pause and resume the bridges to other brokers, and test their topics. Sinks are listed, too.

    Exit code 1 when no broker runs on the data directory, 3 when the bridge doesn't exist.
    """


@bridge.command("list")
@broker_options
@json_option
def list_(data_dir: Path) -> None:
    """List every bridge and sink: state, lag, rate, and the time until it has caught up."""
    print_objects(ask(data_dir, "GET", "bridges"), _row)


def _row(one: dict[str, Any]) -> dict[str, str]:
    return {
        "BRIDGE": one["bridge"],
        "STATE": one["state"],
        "ADDRESS": one["address"] or "-",
        "LAG": number(one["lag_records"]),
        "AGE": span(one["lag_seconds"]),
        "BYTES": size(one["lag_bytes"]),
        "RATE": f"{one['rate']:,.0f}/s",
        "CATCH-UP": "-" if one["catch_up_seconds"] is None else span(one["catch_up_seconds"]),
        "SET-ASIDE": number(one.get("set_aside", 0)),
        "ERROR": one["error"] or "-",
    }


@bridge.command()
@click.argument("name")
@broker_options
@json_option
def show(name: str, data_dir: Path) -> None:
    """Show the bridge or sink NAME: its counters, its position in each log, and what the target has refused."""
    found = ask(data_dir, "GET", f"bridges/{in_path(name)}")
    logs = [
        {"LOG": log["log"], "POSITION": str(log["position"]), "END": str(log["end"]), "LAG": number(log["lag"])}
        for log in found["logs"]
    ]
    counters = [
        f"{key.replace('_', ' '):<17} {'-' if value is None else value}"
        for key, value in found.items()
        if not isinstance(value, list)
    ]
    lines = [*counters, "", *table(logs)]
    titles = {
        "waiting_topics": "Topics that wait:",
        "set_aside_offsets": "Offsets that are set aside:",
        "set_aside_incoming": "Messages of the other broker that are set aside:",
    }
    for key, title in titles.items():
        if rows := [{name.upper(): str(value) for name, value in row.items()} for row in found.get(key, ())]:
            lines += ["", title, *table(rows)]
    print_object(found, lines)


@bridge.command()
@click.argument("name")
@broker_options
@json_option
def retry(name: str, data_dir: Path) -> None:
    """Send the messages again that the bridge or sink NAME has set aside, and those that wait after a refusal.

    Correct the cause first: `highway bridge show NAME` names it. A message that is refused again is set aside again.
    """
    found = ask(data_dir, "POST", f"bridges/{in_path(name)}/retry")
    print_object(found, [f"sending {counted(found['waiting'], 'message')} again"])


@bridge.command()
@click.argument("name")
@click.option("--to", "to", metavar="FROM", required=True, help="New position, as --from of `highway sub`.")
@click.option("--log", metavar="LOG", help="Move only the position in this log.")
@broker_options
@json_option
def seek(name: str, to: str, log: str | None, data_dir: Path) -> None:
    """Move the bridge or sink NAME to FROM: back to send messages again, or forward to leave them out.

    FROM is earliest, latest, an offset (1234), the last n messages (-100), a time (@2026-11-29T18:00:00Z) or an age
    (15m, 7d). An offset needs --log if NAME reads several logs. Another Highway and a Parquet sink store only the
    messages that they lack. PostgreSQL and other brokers get all of them again.
    """
    parse_position(to, "--to")
    found = ask(data_dir, "POST", f"bridges/{in_path(name)}/seek", to=to, log=log)
    print_object(found, [f"{moved}: continues at {offset}" for moved, offset in sorted(found["positions"].items())])


@bridge.command()
@click.argument("name")
@broker_options
def pause(name: str, data_dir: Path) -> None:
    """Disconnect the bridge or sink NAME until it is resumed, also after a restart. Messages wait in the logs."""
    ask(data_dir, "POST", f"bridges/{in_path(name)}/pause")


@bridge.command()
@click.argument("name")
@broker_options
def resume(name: str, data_dir: Path) -> None:
    """Connect the bridge or sink NAME again after a pause, or after it has stopped because of an error."""
    ask(data_dir, "POST", f"bridges/{in_path(name)}/resume")


@bridge.command()
@click.argument("topic")
@config_option(required=True, help="The broker's configuration.")
@json_option
def test(topic: str, config_file: Path) -> None:
    """Print where a message on TOPIC goes with the configuration in a file. No broker needs to run.

    The direction `out` is that of messages which clients publish here, and `in` that of messages from the other broker.
    Exit code 3 when no bridge forwards the topic.
    """
    from highway.config.bridges import rule_for  # noqa: PLC0415  slow to import
    from highway.config.loading import Source  # noqa: PLC0415

    check_topic_name(topic)
    name = topic.encode()
    found = []
    for bridge_name, section in Source(config_file).load().file.bridges.items():
        for inbound in (False, True):
            rule = rule_for([rule for rule in section.rules() if rule.inbound == inbound], name)
            if rule is not None:
                way = {"direction": "in" if inbound else "out", "topic": rule.rename(name).decode(), "qos": rule.qos}
                found.append({"bridge": bridge_name, **way})
    if not found:
        raise CommandError(f"no bridge forwards {topic!r}", Exit.NOT_FOUND)
    print_objects(found, lambda way: {key.upper(): str(value) for key, value in way.items()})
