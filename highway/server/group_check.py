"""What a reload does to the messages of the named groups that it removes. They stay in their logs, so it goes ahead."""

from collections.abc import Collection
from typing import NamedTuple

from highway.broker import Broker
from highway.broker.delivery.groups.counting import Waiting
from highway.broker.delivery.groups.group import Group
from highway.broker.delivery.groups.names import foreign_warning
from highway.config.changes.plan import Change
from highway.foundations.log_lines import counted

from .group_lookups import GroupLookups


class GroupPlan(NamedTuple):
    """The part of a reload's plan that depends on the running groups."""

    changes: list[Change]
    warnings: list[str]
    foreign_to_remove: list[bytes]  # names of the cluster that this node's file never had


async def plan_groups(
    broker: Broker, lookups: GroupLookups, new_names: Collection[bytes], *, allow_trim: bool
) -> GroupPlan:
    """Count the messages of the named groups that the new configuration lacks."""
    groups = broker.sessions.groups
    foreign = [source for source in broker.group_names.foreign if source not in new_names]
    lacking = [group for source, group in groups.items() if group.is_named and source not in new_names]
    counts = await lookups.waiting(lacking)
    effects = {group.source: _effect(group, counts[group]) for group in lacking if group in counts}
    if allow_trim:
        return GroupPlan([_change(source, effect) for source, effect in effects.items()], [], foreign)
    changes = [_change(source, effect) for source, effect in effects.items() if source not in foreign]
    warnings = [
        foreign_warning(source) + (f"; it then {effects[source]}" if source in effects else "") for source in foreign
    ]
    return GroupPlan(changes, warnings, [])


def _change(source: bytes, effect: str) -> Change:
    name = source.decode()
    return Change(f"groups.{name.split('/')[1]}", f"{name} is no longer named, and {effect}")


def _effect(group: Group, waiting: Waiting) -> str:
    """Say what becomes of a group's messages once it is an ordinary group."""
    count = waiting.messages + sum(1 for _ in group.in_flight())
    messages = ("up to " if waiting.is_upper_bound else "") + counted(count, "message")
    if group.members:
        effect = f"drops {messages} if its last member leaves now"
    elif group.core.storage.cluster is None:
        effect = f"drops {messages}, because it has no member"
    else:
        effect = f"drops {messages}, unless it has a member at another node"
    return f"{effect}; the messages stay in their log" if count else effect
