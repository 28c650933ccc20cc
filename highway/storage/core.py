"""What the parts of an open storage share."""

from typing import NamedTuple

from highway.tasks import Tasks

from .disk.filesystem import FileSystem
from .disk.layout import Layout
from .disk.pool import Pool, Scheduler
from .journal.commit import Committer
from .log.cache import BatchCache
from .log.commit_time import CommitTime
from .log.deletions import Deletions
from .settings import StorageSettings


class Core(NamedTuple):
    """The objects that most parts of a storage need."""

    filesystem: FileSystem
    layout: Layout
    pool: Pool
    readers: Pool  # for the reads of clients, which must not wait behind writes to a frozen disk
    scheduler: Scheduler
    time: CommitTime
    cache: BatchCache
    committer: Committer
    settings: StorageSettings
    deletions: Deletions
    tasks: Tasks
