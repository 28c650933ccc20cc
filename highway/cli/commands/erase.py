"""`highway log erase`: remove whole topics from the disk of a stopped broker or cluster."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from highway.cli.clients.admin_socket import check_topic_filter, warn_of_filter
from highway.cli.console.exits import CommandError, Exit
from highway.cli.console.log_or_topic import TOPIC_ADVICE
from highway.cli.console.output import json_option, number, print_object, progress, remark, table
from highway.cli.console.terminal import say
from highway.cli.console.unknown_topics import below_advice
from highway.cli.installation.cluster_copy import cluster_of, readable_directory, settings_of
from highway.cli.installation.config_search import broker_options
from highway.cli.installation.data_directory import check_directory, check_readable
from highway.cli.installation.ownership import keeping_owner
from highway.config import Settings
from highway.config.forwarders.bridges import TopicRule
from highway.foundations import temporary_copies
from highway.foundations.log_lines import counted
from highway.storage.checking.directory_view import is_data_directory
lazy from highway.erasure import directory
lazy from highway.erasure.cluster import ClusterErasure
lazy from highway.erasure.work_folder import WorkFolder
lazy from highway.importing.migration import FORMAT_9
lazy from highway.jetstream.erasure_lock import LockedError
lazy from highway.jetstream.errors import RunningNodeError
lazy from highway.server.engines import jetstream_engine

if TYPE_CHECKING:
    from highway.erasure.directory import Erasure

_NEEDS_WORK_DIR = (
    "a cluster's erasure keeps the only copy of all data in a folder for a while; create a backup, and add --work-dir "
    "with a folder on a persistent disk, not a tmpfs or an emptyDir (see docs/erasure.md)"
)


@click.command()
@click.argument("topic_filters", metavar="FILTER...", nargs=-1, required=True)
@broker_options
@click.option("--apply", "apply_it", is_flag=True, help="Erase; without this option, only print what would be done.")
@click.option(
    "--work-dir",
    metavar="DIR",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="For a cluster: a folder on a persistent disk, which has the only copy of all data for a while.",
)
@json_option
def erase(topic_filters: tuple[str, ...], data_dir: Path, work_dir: Path | None, *, apply_it: bool) -> int:
    """Erase the topics that match any FILTER from the disk. Stop the broker first. This can't be undone.

    The command erases their messages, history, imported readings, retained messages, Last Wills and alarms, and removes
    them from the device list. Other topics, offsets and sessions don't change. After an interruption, run it again.

    In a cluster, stop all nodes, but not the NATS servers. The command copies all data to --work-dir, erases there, and
    replaces the streams.

    Without --apply nothing changes, and a broker may be running. Exit code 5 means that damaged files may still have the
    topics. Exit code 6 means that a broker or another erasure is using the data, or that a cluster needs --work-dir.
    """
    for topic_filter in topic_filters:
        check_topic_filter(topic_filter)
    check_readable(data_dir)
    settings = settings_of(data_dir)
    out_of_reach = list(_out_of_reach(settings))
    cluster = cluster_of(data_dir)
    folders = [data_dir] if work_dir is None else [data_dir, work_dir]
    if cluster is not None:
        _delete_abandoned_copies(folders)  # also before the erasure, which may need their disk space
        found = _erase_cluster(replace(cluster, data_dir=data_dir), topic_filters, work_dir, apply_it=apply_it)
        out_of_reach += _out_of_cluster(found, data_dir)
    elif work_dir is not None:
        raise click.UsageError("--work-dir is only for a cluster; remove it, or name a node's configuration with -c")
    else:
        found = _erase_directory(data_dir, settings, topic_filters, apply_it=apply_it)
    _delete_abandoned_copies(folders)
    out_of_reach += _remaining_copies(folders)
    verdict = _verdict(found, is_applied=apply_it, is_cluster=cluster is not None)
    _print(found, out_of_reach, verdict, is_applied=apply_it)
    _explain_unmatched(topic_filters, found)
    return Exit.DAMAGED if found.damaged or found.quarantined else Exit.SUCCESS


def _erase_directory(path: Path, settings: Settings | None, topic_filters: Sequence[str], *, apply_it: bool) -> Erasure:
    check_directory(path)
    encoded = [topic_filter.encode() for topic_filter in topic_filters]
    if not apply_it:
        return directory.plan(path, encoded, _inbound_rules(settings), progress)
    with keeping_owner(path):
        return directory.erase(path, encoded, _inbound_rules(settings), progress)


def _erase_cluster(
    cluster: Settings, topic_filters: Sequence[str], work_dir: Path | None, *, apply_it: bool
) -> Erasure:
    jetstream_engine()  # says how to install nats-py, which the lazy imports below need
    tell = partial(say, err=True)
    tell(f"warning: if the erasure leaves holes in a log, the cluster gets {FORMAT_9}")
    try:
        if not apply_it:
            with readable_directory(cluster.data_dir, work_dir or cluster.data_dir) as copy:
                return _erase_directory(copy, cluster, topic_filters, apply_it=False)
        if work_dir is None:
            raise CommandError(_NEEDS_WORK_DIR, Exit.REFUSED)
        return ClusterErasure(cluster, topic_filters, _inbound_rules(cluster), progress, tell).run(work_dir)
    except (LockedError, RunningNodeError) as error:
        raise CommandError(str(error), Exit.REFUSED) from error


def _inbound_rules(settings: Settings | None) -> dict[str, list[TopicRule]]:
    bridges = {} if settings is None else settings.file.bridges
    return {name: [rule for rule in bridge.rules() if rule.inbound] for name, bridge in bridges.items()}


def _explain_unmatched(topic_filters: Sequence[str], found: Erasure) -> None:
    """Name the filters without a match. Suggest no similar topic: it may be someone else's, and erasure is permanent."""
    for topic_filter in topic_filters:
        if not found.has_match(topic_filter.encode()):
            warn_of_filter(topic_filter)
            what = "nothing matches the filter" if found.topics else "the filter is"
            below = "" if topic_filter.endswith("#") else f"{below_advice(topic_filter)}; "
            remark(f"highway: {what} {topic_filter!r}; {below}{TOPIC_ADVICE}")


def _out_of_cluster(found: Erasure, data_dir: Path) -> Iterator[str]:
    """Yield the further places where copies may survive the erasure of a cluster."""
    yield f"stopped NATS servers{_listed(found.absent_servers)}, until they have rejoined the others"
    known = [str(data_dir)] if is_data_directory(data_dir) else []
    yield f"the old data directory of a standalone broker that was migrated to this cluster{_listed(known)}"
    yield f"{temporary_copies.PREFIX}* of killed commands, at other nodes, beside backups and in other work directories"


def _delete_abandoned_copies(folders: Sequence[Path]) -> None:
    for folder in folders:
        temporary_copies.delete_abandoned(folder)


def _remaining_copies(folders: Sequence[Path]) -> Iterator[str]:
    """Yield the copies of a cluster that are still in `folders`, if there are any."""
    copies: set[Path] = set()
    for folder in map(Path.resolve, folders):
        copies.update(folder.glob(f"{temporary_copies.PREFIX}*"))
        copies.update(other.path for other in WorkFolder.all_in(folder).values())
    if copies:
        yield f"copies that this command may not delete, or that another one is using{_listed(sorted(map(str, copies)))}"


def _out_of_reach(settings: Settings | None) -> Iterator[str]:
    """Yield the places where copies may survive an erasure.

    Sinks and bridges are mentioned even if none is configured, because removed ones may have received the topics.
    """
    sinks = {} if settings is None else settings.file.sinks
    bridges = {} if settings is None else settings.file.bridges
    writing = [name for name, sink in sinks.items() if sink.unpack is None]
    sources = [topics for sink in sinks.values() if sink.unpack is not None for topics in sink.topics]
    outputs = [sink.unpack.to for sink in sinks.values() if sink.unpack is not None]
    yield "earlier backups and exports: a restore brings everything back"
    yield f"what sinks have written or sent{_listed(writing)}"
    yield f"gateways and other bridged brokers{_listed(list(bridges))}, which may send their copies again"
    yield f"the source messages of `unpack` sinks{_listed(sources)}, unless you erase their topics too"
    if outputs:  # one source may feed the topics of many sensors, so the operator has to choose among them
        yield f"the readings that `unpack` sinks have republished{_listed(outputs)}, unless you erase their topics too"


def _listed(names: Sequence[str]) -> str:
    return f" ({', '.join(names)})" if names else ""


def _print(found: Erasure, out_of_reach: list[str], verdict: str, *, is_applied: bool) -> None:
    topics = [{"topic": name.decode(), **asdict(found.topics[name])} for name in sorted(found.topics)]
    fields = {
        "applied": is_applied,
        "topics": topics,
        "out_of_reach": out_of_reach,
        "damaged": list(map(str, found.damaged)),
        "quarantined": list(map(str, found.quarantined)),
    }
    lines = [*table(list(map(_row, topics))), *(f"out of reach: {place}" for place in out_of_reach)]
    print_object(fields, [*lines, *_damage_lines(found), verdict])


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


def _verdict(found: Erasure, *, is_applied: bool, is_cluster: bool) -> str:
    topics = counted(len(found.topics), "topic")
    if not is_applied:
        return f"nothing was changed; --apply erases {topics}" if found.topics else "no stored topic matches the filter"
    if found.damaged or found.quarantined:
        return "the erasure is incomplete, because of the files above"
    otherwise = "the streams are unchanged" if is_cluster else "old journal files are deleted"
    return f"{topics} erased" if found.topics else f"no stored topic matches the filter; {otherwise}"
