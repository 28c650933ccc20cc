"""Delete the files of logs that were removed."""

import logging
from collections.abc import Sequence

from highway.foundations.coroutines import answer_to
from highway.storage.checkpoint.checkpointer import Checkpointer
from highway.storage.core import Core
from highway.storage.disk.layout import remove_directories

from .log import Log

_logger = logging.getLogger(__name__)


async def delete_directories(core: Core, checkpointer: Checkpointer, logs: Sequence[Log]) -> None:
    """Delete the directories of removed logs, once the next checkpoint has recorded their removal."""

    def delete() -> None:
        for log in logs:
            for segment in log.writer.segments:
                segment.delete()
        remove_directories(core.filesystem, [core.layout.log_directory(log.name, log.uuid) for log in logs])

    if await answer_to(checkpointer.after_next):
        try:
            await core.pool.call(delete)
        except Exception as error:  # noqa: BLE001 - the next start deletes the directories
            _logger.warning("can't delete the directories of removed logs; the next start deletes them: %s", error)
        else:
            checkpointer.removed.update({log.log_id: core.committer.entry for log in logs})
