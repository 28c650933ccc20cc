"""`highway status` and `highway log list`: an overview of the running broker and its logs."""

from pathlib import Path
from typing import Any

import click

from highway import speedups
from highway.cli.clients.admin_socket import ask
from highway.cli.console.output import age, json_option, number, print_object, print_objects, size, span
from highway.cli.installation.config_search import broker_options
from highway.foundations.log_lines import counted


@click.command()
@broker_options
@json_option
def status(data_dir: Path) -> None:
    """Show the state of the running broker: clients, messages, and how much data a power cut would lose now.

    The number of subscriptions is updated every ten seconds. Exit code 1 when no broker runs on the data directory.
    """
    found = ask(data_dir, "GET", "status")
    writes = "accepts messages" if found["writable"] else f"READ-ONLY: {found['fault']}"
    lines = [
        ("broker", f"up {span(found['uptime_seconds'])}, {writes}"),
        *([("cluster", counted(found["nodes"], "node"))] if "nodes" in found else []),
        ("start", found["recovery"]),
        ("clients", f"{number(found['clients_connected'])} connected, {counted(found['sessions'], 'session')}"),
        ("subscriptions", f"{number(found['subscriptions'])}, {counted(found['groups'], 'shared group')}"),
        ("messages", _messages(found)),
        ("retained", f"{number(found['retained'])}, including $SYS"),
        ("at risk", f"{size(found['unsynced_bytes'])} not synced, {size(found['backlog_bytes'])} not written yet"),
        ("configuration", _configuration(found["configuration"])),
        ("compiled code", speedups.describe(found["speedups"]["reason"])),
        *(("history", _history(history)) for history in found["history"]),
        *(("attention", item["text"]) for item in found["attention"]),
        *([("subscribers", "still counting who is behind; ask again in a moment")] if found["counting"] else []),
    ]
    print_object(found, [f"{label:<14} {text}" for label, text in lines])


def _configuration(found: dict[str, Any]) -> str:
    text = str(found["source"])
    if found["reload_error"] is not None:
        text += f"; RELOAD FAILED {age(found['reload_failed_ms'])} ago: {found['reload_error']}"
    if found["needs_restart"]:
        text += f"; waiting for a restart: {', '.join(found['needs_restart'])}"
    return text


def _history(found: dict[str, Any]) -> str:
    text = f"log {found['log']}: {size(found['bytes'])}"
    # Lag is normal: messages are collected for up to a day before they are written as one history block. A history that
    # falls behind is reported in an "attention" line.
    if found["lag_records"]:
        text += f", {counted(found['lag_records'], 'message')} collected for the next block"
    return f"{text}, {number(found['lost'])} LOST" if found["lost"] else text


def _messages(found: dict[str, Any]) -> str:
    return ", ".join(f"{number(found[f'publish_{what}'])} {what}" for what in ("received", "sent", "dropped"))


@click.command("list")
@broker_options
@json_option
def list_logs(data_dir: Path) -> None:
    """List the logs of the running broker: topics, offsets, bytes, compression, rate, age, retention, history size.

    The bytes include the newest records, which are only in the journal. The rate is the average of the last ten seconds.
    Exit code 1 when no broker runs on the data directory.
    """
    print_objects(ask(data_dir, "GET", "topics"), _row)


def _row(log: dict[str, Any]) -> dict[str, str]:
    return {
        "LOG": log["log"],
        "TOPICS": " ".join(log["topics"]),
        "DURABILITY": log["durability"],
        "START": str(log["log_start_offset"]),
        "END": str(log["high_watermark"]),
        "RECORDS": number(log["records"]) + (f" and {number(log['delayed'])} delayed" if log["delayed"] else ""),
        "BYTES": size(log["bytes"] + log["journal_bytes"]),
        "RATIO": "-" if log["ratio"] is None else f"{log['ratio']:.1f}",
        "RATE": f"{log['rate']:,.0f}/s",
        "OLDEST": age(log["oldest_ms"]),
        "NEWEST": age(log["newest_ms"]),
        "RETENTION": log["retention"],
        "HISTORY": "-" if log["history_bytes"] is None else size(log["history_bytes"]),
    }
