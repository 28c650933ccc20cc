"""What the declaration of a kind of sink consists of. `SinkSection` in `sinks.py` has one declaration for each kind."""

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass

from highway.config.files.yaml_loader import Document
from highway.config.problems import KeyPath
from highway.config.sections import Section


@dataclass(frozen=True, slots=True)
class SinkKind:
    """Annotates the key of a kind of sink. It names code as `MODULE:NAME` in `highway.sinks`, to import it on demand."""

    writer: str  # a subclass of `Sink`, or a target for `DatabaseSink`
    trial: str | None = None  # the coroutine function that `highway sink test` runs; see `sinks/trials.py`
    has_preview: bool = False  # instead of a trial, `highway sink test` asks the running broker for a preview
    library: str | None = None  # the module that the kind's extra installs; the extra is named like the key
    unused_keys: tuple[str, ...] = ()  # the common keys of sinks that have no effect
    inherits_columns: bool = True  # whether `columns` defaults to the `fields` of the topic entries
    passes_messages: bool = False  # without `columns`, a row is the unchanged message instead of a reading
    starts_at_latest: bool = False  # for kinds whose old messages could alert someone
    has_dead_letters: bool = True


class TargetSection(Section):
    """The base class of the section that selects a sink's kind, such as `postgresql`."""

    def check(self, document: Document, path: KeyPath) -> None:
        """Report the problems that the keys' types don't reveal. `path` leads to this section."""

    def destination(self) -> Sequence[str | None]:
        """Return what tells this target from others of its kind, without the port, the login or any tuning.

        A start recognises a renamed sink by this. Use only texts, because the section may not have been validated.
        """
        return ()

    @property
    def fingerprint(self) -> str:
        """A hash of the kind and the `destination`, for LAST_RUN. It is short, because a URL may have a secret."""
        return hashlib.sha256(json.dumps([type(self).__name__, *self.destination()]).encode()).hexdigest()[:8]

    def tls_files(self) -> tuple[str | None, str | None]:
        """Return `cafile` and `certfile`, whose expiry the broker watches."""
        return None, None

    def tag_columns(self) -> Sequence[str] | None:
        """Return `tags`, the columns that only label a row, if the target can't store a row without another value."""
        return None

    def separates_logs(self) -> bool:
        """Return whether each log gets its own files or table, and so its own columns."""
        return False
