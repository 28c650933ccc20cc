"""What a reload does to the messages of the named groups that it removes. They stay in their logs, so it goes ahead."""

from collections.abc import Collection
from typing import NamedTuple

from highway.broker import Broker
from highway.broker.delivery.groups.dropped_jobs import left_to_successors, seek_command
from highway.broker.delivery.groups.group import Group
from highway.broker.delivery.groups.names import foreign_warning
from highway.broker.logs.counting import Waiting
from highway.config.changes.plan import Change

from .group_lookups import GroupLookups


class GroupPlan(NamedTuple):
    """The part of a reload's plan that depends on the running groups."""

    changes: list[Change]
    warnings: list[str]
    foreign_to_remove: list[bytes]  # names of the cluster that this node's file never had


async def plan_groups(
    broker: Broker, lookups: GroupLookups, new_names: Collection[bytes], *, allow_trim: bool
) -> GroupPlan:
    """Count the messages of the named groups that the new configuration lacks, and say how to keep them."""
    groups = broker.sessions.groups
    foreign = [source for source in broker.group_names.foreign if source not in new_names]
    lacking = [group for source, group in groups.items() if group.is_named and source not in new_names]
    counts = await lookups.waiting(lacking)
    effects = {group.source: _effect(group, counts[group]) for group in lacking if group in counts}
    removed = [group for group in counts if allow_trim or group.source not in foreign]
    changes = [_change(one.source, f"{one.name} is no longer named, and {effects[one.source]}") for one in removed]
    left = left_to_successors(removed, broker.group_names.stored, new_names)
    for source, position in (await lookups.takeovers(groups, left)).items():
        purpose = f"to give {source.decode()} the earlier messages that it matches"
        changes.append(_change(source, f"{purpose}, after the reload, run: {seek_command(source, position)}"))
    if allow_trim:
        return GroupPlan(changes, [], foreign)
    warnings = [
        foreign_warning(source) + (f"; it then {effects[source]}" if source in effects else "") for source in foreign
    ]
    return GroupPlan(changes, warnings, [])


def _change(source: bytes, text: str) -> Change:
    return Change(f"groups.{source.decode().split('/')[1]}", text)


def _effect(group: Group, waiting: Waiting) -> str:
    """Say what becomes of a group's messages once it is an ordinary group."""
    count = waiting.messages + sum(1 for _ in group.in_flight())
    messages = waiting._replace(messages=count)
    if group.members:
        effect = f"drops {messages} if its last member leaves now"
    elif group.core.storage.cluster is None:
        effect = f"drops {messages}, because it has no member"
    else:
        effect = f"drops {messages}, unless it has a member at another node"
    return f"{effect}; the messages stay in their log" if count else effect
