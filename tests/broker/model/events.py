"""One list of all that the oracle judges, in the order in which it happened.

A step may let the broker run for many turns. If the oracle then read client by client, it would take a job that was sent
before a skip for one that was sent after it. So the list has each write, each log line and each deletion.
"""

import logging
from collections import deque
from typing import NamedTuple

from highway.storage.log.log import Log
from tests.broker.harness import FakeLink


class _Write(NamedTuple):
    link: FakeLink
    data: bytearray


class _Deletion(NamedTuple):
    log: str
    start_before: int


class Events(logging.Handler):
    def __init__(self, patches):
        super().__init__()
        self._unjudged = deque()
        write, move_start = FakeLink.write, Log.move_start

        def noting_write(link, data):
            write(link, data)
            if not link.closed:
                self._note_write(link, data)

        def noting_deletion(log, *arguments):
            self._unjudged.append(_Deletion(log.name, log.log_start_offset))
            self._deletions += 1
            move_start(log, *arguments)

        self._deletions = 0  # in the list
        patches.setattr(FakeLink, "write", noting_write)
        patches.setattr(Log, "move_start", noting_deletion)

    def _note_write(self, link, data):
        last = self._unjudged[-1] if self._unjudged else None
        if isinstance(last, _Write) and last.link is link:
            last.data.extend(data)  # a large packet comes in parts
        else:
            self._unjudged.append(_Write(link, bytearray(data)))

    def emit(self, record):
        self._unjudged.append(record)

    def start_of(self, log):
        """Return where a log began at the event that is being judged."""
        later = (one for one in self._unjudged if isinstance(one, _Deletion)) if self._deletions else ()
        return next((one.start_before for one in later if one.log == log.name), log.log_start_offset)

    def judge(self, clients, until=None):
        """Let the clients observe their packets. Stop at the log line that contains `until`, which must exist."""
        while self._unjudged:
            event = self._unjudged.popleft()
            if isinstance(event, _Deletion):
                self._deletions -= 1
            elif isinstance(event, _Write):
                for client in clients:
                    if client.peer.link is event.link:
                        client.observe(bytes(event.data))
            elif until and until in event.getMessage():
                return
        assert until is None, f"not logged: {until}"
