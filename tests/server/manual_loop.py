"""An event loop for the parts of the server. The test sets its clock and runs it."""

import select

from tests.harness.scheduler import ManualScheduler


class Loop(ManualScheduler):
    def __init__(self, clock):
        super().__init__(clock)
        self.readers = {}
        self.after_reads = lambda: None  # stands for the end of the poller's turn, in a test without a poller

    def time(self):
        return self.clock.monotonic()

    def call_at(self, when, callback, *args):
        return self.call_later(when - self.time(), callback, *args)

    def add_reader(self, fd, callback):
        self.readers[fd] = callback

    def remove_reader(self, fd):
        self.readers.pop(fd, None)

    def run(self):
        """Call each reader that is ready once, and run everything that is due; return whether there was anything."""
        ready, _, _ = select.select(list(self.readers), [], [], 0)
        for fd in ready:
            self.readers[fd]()
        self.after_reads()
        return super().run() or bool(ready)

    def advance(self, seconds):
        self.clock.advance(seconds)
        self.run()
