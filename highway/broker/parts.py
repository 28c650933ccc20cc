"""Choose between the single-broker classes and their cluster subclasses once, at startup.

A single broker therefore runs no cluster logic for its messages, and saves the memory of the package `cluster`.
"""

from collections.abc import Callable
from typing import NamedTuple

from highway.storage import Engine

from .connections.admission import Admission
from .connections.all_sessions import Sessions
from .connections.connected_clients import ConnectedClients
from .core import Core
from .delivery.groups.group import Group
from .flood_protection.awaited_messages import AwaitedMessages
from .logs.feed import Feed
from .logs.router import Router
from .peers import Peers
from .publishing.dispatcher import Dispatcher
from .publishing.retained import Retained
lazy from .cluster.feed import SharedFeed
lazy from .cluster.groups import SharedGroup
lazy from .cluster.node import ClusterPeers
lazy from .cluster.retained import SharedRetained


class Parts(NamedTuple):
    """The components that differ between a single broker and a cluster node."""

    peers: Peers
    feed_type: type[Feed]
    group_type: type[Group]
    retained_type: type[Retained]
    # The broker must call this after loading its sessions.
    start: Callable[[Core, Router, Dispatcher, Sessions, ConnectedClients, Admission], AwaitedMessages]


def parts_for(storage: Engine) -> Parts:
    """Return the single-broker or the cluster components, depending on the storage engine."""
    if storage.cluster is None:
        return Parts(Peers(), Feed, Group, Retained, _start_alone)
    peers = ClusterPeers(storage.cluster)
    return Parts(peers, SharedFeed, SharedGroup, SharedRetained, peers.start)


def _start_alone(core: Core, router: Router, _: Dispatcher, sessions: Sessions, *_others: object) -> AwaitedMessages:
    return AwaitedMessages(core, router, sessions)
