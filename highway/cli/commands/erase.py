"""`highway log erase`: remove whole topics from the disk of a stopped broker."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from highway.cli.clients.admin_socket import check_topic_filter, warn_of_filter
from highway.cli.console.exits import CommandError, Exit
from highway.cli.console.log_or_topic import TOPIC_ADVICE
from highway.cli.console.output import json_option, number, print_object, progress, remark, table
from highway.cli.console.unknown_topics import below_advice
from highway.cli.installation.cluster_copy import cluster_of, settings_of
from highway.cli.installation.config_search import broker_options
from highway.cli.installation.data_directory import check_directory, check_readable
from highway.cli.installation.ownership import keeping_owner
from highway.config import Settings
from highway.foundations.log_lines import counted

if TYPE_CHECKING:
    from highway.erasure.directory import Erasure

_IN_A_CLUSTER = (
    "a cluster can't erase topics, because one NATS message holds many of them; stop all nodes, move the data to a "
    "directory with `highway migrate`, erase there, delete the streams, and migrate back (see docs/erasure.md)"
)


@click.command()
@click.argument("topic_filter", metavar="FILTER")
@broker_options
@click.option("--apply", "apply_it", is_flag=True, help="Erase; without this option, only print what would be done.")
@json_option
def erase(topic_filter: str, data_dir: Path, *, apply_it: bool) -> int:
    """Erase the topics that match FILTER from the disk. Stop the broker first. This can't be undone.

    The command erases their messages, history, imported readings, retained messages, Last Wills and alarms, and removes
    them from the device list. Other topics, offsets and sessions don't change. After an interruption, run it again.

    Without --apply nothing changes, and a broker may be running. Exit code 5 means that damaged files may still have the
    topics. Exit code 6 means that a broker has the directory open, or that the data is in a cluster.
    """
    from highway.erasure import directory  # noqa: PLC0415  slow to import, and only needed here

    check_topic_filter(topic_filter)
    check_readable(data_dir)
    if cluster_of(data_dir) is not None:
        raise CommandError(_IN_A_CLUSTER, Exit.REFUSED)
    check_directory(data_dir)
    settings = settings_of(data_dir)
    bridges = {} if settings is None else settings.file.bridges
    fetching = {name: [rule for rule in bridge.rules() if rule.inbound] for name, bridge in bridges.items()}
    if apply_it:
        with keeping_owner(data_dir):
            found = directory.erase(data_dir, topic_filter.encode(), fetching, progress)
    else:
        found = directory.plan(data_dir, topic_filter.encode(), fetching, progress)
    _print(found, list(_out_of_reach(settings)), is_applied=apply_it)
    if not found.topics:  # don't suggest a similar topic: it may belong to someone else, and erasure is permanent
        warn_of_filter(topic_filter)
        below = "" if topic_filter.endswith("#") else f"{below_advice(topic_filter)}; "
        remark(f"highway: the filter is {topic_filter!r}; {below}{TOPIC_ADVICE}")
    return Exit.DAMAGED if found.damaged or found.quarantined else Exit.SUCCESS


def _out_of_reach(settings: Settings | None) -> Iterator[str]:
    """Yield the places where copies may survive an erasure.

    Sinks and bridges are mentioned even if none is configured, because removed ones may have received the topics.
    """
    sinks = {} if settings is None else settings.file.sinks
    bridges = {} if settings is None else settings.file.bridges
    writing = [name for name, sink in sinks.items() if sink.unpack is None]
    sources = [topics for sink in sinks.values() if sink.unpack is not None for topics in sink.topics]
    yield "earlier backups and exports: a restore brings everything back"
    yield f"what sinks have written or sent{_listed(writing)}"
    yield f"gateways and other bridged brokers{_listed(list(bridges))}, which may send their copies again"
    yield f"the source messages of `unpack` sinks{_listed(sources)}, unless you erase their topics too"


def _listed(names: list[str]) -> str:
    return f" ({', '.join(names)})" if names else ""


def _print(found: Erasure, out_of_reach: list[str], *, is_applied: bool) -> None:
    topics = [{"topic": name.decode(), **asdict(found.topics[name])} for name in sorted(found.topics)]
    fields = {
        "applied": is_applied,
        "topics": topics,
        "out_of_reach": out_of_reach,
        "damaged": list(map(str, found.damaged)),
        "quarantined": list(map(str, found.quarantined)),
    }
    lines = [*table(list(map(_row, topics))), *(f"out of reach: {place}" for place in out_of_reach)]
    print_object(fields, [*lines, *_damage_lines(found), _verdict(found, is_applied=is_applied)])


def _row(topic: dict[str, Any]) -> dict[str, str]:
    return {key.upper(): value if key == "topic" else number(value) for key, value in topic.items()}


def _damage_lines(found: Erasure) -> Iterator[str]:
    for path in found.damaged:
        yield f"can't erase: {path} is damaged"
    if found.damaged:
        yield (
            "replace each damaged segment with its copy from a backup, or delete it with all its messages; then run "
            "`highway log repair --apply`, empty quarantine/, and erase again"
        )
    for path in found.quarantined:
        yield f"can't erase: {path} may have the topics; the broker never reads this file, so you can delete it"


def _verdict(found: Erasure, *, is_applied: bool) -> str:
    topics = counted(len(found.topics), "topic")
    if not is_applied:
        return f"nothing was changed; --apply erases {topics}" if found.topics else "no stored topic matches the filter"
    if found.damaged or found.quarantined:
        return "the erasure is incomplete, because of the files above"
    return f"{topics} erased" if found.topics else "no stored topic matches the filter; old journal files are deleted"
