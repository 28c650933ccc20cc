"""Warn of the keys that tune the embedded engine, in the configuration of a cluster node."""

from pydantic import BaseModel

from highway.config.files.yaml_loader import Document
from highway.config.problems import KeyPath
from highway.config.schema import ConfigFile

_LOG_KEYS = (
    "flush_interval",
    "flush_bytes",
    "sync_interval",
    "sync_bytes",
    "compression",
    "compression_level",
    "verify",
    "on_corruption",
    "max_logs",
)
_STORAGE_KEYS = (
    "max_bytes",
    "journal_file_bytes",
    "checkpoint_interval",
    "checkpoint_bytes",
    "cache_bytes",
    "max_backlog_bytes",
    "reaper_interval",
    "scrub_rate",
    "scrub_interval",
    "reserve_bytes",
)


def warn_of_ignored_keys(document: Document, model: ConfigFile) -> None:
    """Add one warning, at the first such key, that names all of them."""
    paths = _written_paths(model)
    if not paths:
        return
    first, *others = paths
    text = "has no effect on NATS servers; remove it"
    if others:
        names = dict.fromkeys(map(_name_of, others))
        text = f"has no effect on NATS servers, like {', '.join(names)}; remove them"
    if model.storage.max_bytes is not None:
        text += ", and give each log `retention_bytes`"
    document.warn(first, text)


def _written_paths(model: ConfigFile) -> list[KeyPath]:
    paths = _written_in(model.storage, ("storage",), _STORAGE_KEYS)
    paths += _written_in(model, (), ("memory_budget",))
    paths += _written_in(model.defaults, ("defaults",), _LOG_KEYS)
    for number, entry in enumerate(model.topics):
        paths += _written_in(entry, ("topics", number), _LOG_KEYS)
    return paths


def _written_in(section: BaseModel, path: KeyPath, keys: tuple[str, ...]) -> list[KeyPath]:
    """Return the paths of those `keys` that the user has set. `unlimited` asks for nothing, so it doesn't count."""
    return [(*path, key) for key in keys if key in section.model_fields_set and getattr(section, key) is not None]


def _name_of(path: KeyPath) -> str:
    """Name a key without its entry's number, so that a hundred entries don't make the warning longer."""
    return f"`{path[-1]}` in `topics`" if path[0] == "topics" else f"`{'.'.join(map(str, path))}`"
