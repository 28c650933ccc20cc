"""Pass on the data's name and generations, by which other brokers and databases recognise a broker and its messages.

A bridge with another client id would lose its waiting commands, and a message with another generation would be stored
twice. `highway.broker.extensions.generations` describes the keys.
"""

import json
from collections.abc import Mapping

from highway.alarms.silence.device_store import has_parts
from highway.broker.extensions.generations import Inherited, read_inherited, stored_generations
from highway.config import Settings
from highway.foundations.stored_keys import GENERATIONS, INHERITED
from highway.server.engines import data_name, name_of
from highway.storage import Engine


def with_identity(state: Mapping[bytes, bytes], source: Settings, old: Engine, target: str) -> dict[bytes, bytes]:
    """Return `state` with the identity of the source. `target` is the target's own name."""
    result = dict(state)
    of_cluster = []
    if old.cluster is None:
        result.pop(GENERATIONS, None)
        if earlier := _movable_generations(source, old):
            of_cluster = [*earlier, (max(_known_times(old)) + 1, target)]
    else:
        generations = stored_generations(old) or [(0, name_of(source, old))]
        result[GENERATIONS] = json.dumps(generations).encode()
    result[INHERITED] = json.dumps(Inherited(target, data_name(source, old), of_cluster)).encode()
    return result


def _movable_generations(source: Settings, old: Engine) -> list[tuple[int, str]]:
    # Without `Inherited`, a cluster's backup may have a list from before the move to that cluster, which never used it.
    is_outdated = has_parts(old.meta) and read_inherited(old, name_of(source, old)) is None
    return [] if is_outdated or was_clock_set(old) else stored_generations(old)


def was_clock_set(old: Engine) -> bool:
    """Return whether a move changes the commit times of a directory.

    The generations then stay behind, because the bookmarks and sequence numbers at other brokers contain those times.
    """
    return any(old.time.wall_ms(commit_ms) != commit_ms for commit_ms in _known_times(old))


def _known_times(old: Engine) -> list[int]:
    """Return the commit times at which the generations begin and the logs end."""
    begins_ms = [begin_ms for begin_ms, _ in stored_generations(old)]
    return [*begins_ms, *(log.last_ms for log in old.logs.values())]
