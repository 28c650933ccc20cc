"""Workers that subscribe with QoS 0 or 2, and crash with jobs in hand. A named group loses no job to them."""

from tests.broker.model.untuned.connection import join
from tests.broker.model.untuned.layout import DAY_S, HOUR_S, JOBS, WORKERS
from tests.broker.model.untuned.promises import SESSION_DAYS, Backlog


class Workers:
    def __init__(self, site):
        self._site, self._records = site, site.records
        self._backlog = Backlog(site, lambda _: True)
        self._online = {}  # the connections
        self._left_ms = {}  # of the persistent workers that have subscribed
        self._before_name = []  # the jobs of the ordinary group that no worker has been sent

    @property
    def _is_named(self):
        return self._site.harness.file.is_named

    @property
    def awaited(self):
        has_group = self._is_named or any(map(self._site.has_session, WORKERS))
        return self._backlog.awaited if has_group else []

    def on_published(self, messages):
        for job in (message for message in messages if message.topic in JOBS):
            self._backlog.add(job, is_owed=self._is_named or self._has_lasting_member)
            if not self._is_named:
                self._before_name.append(job)

    @property
    def _has_lasting_member(self):
        """Whether a persistent session keeps an ordinary group alive."""
        since_ms = self._site.now_ms - (SESSION_DAYS * DAY_S - HOUR_S) * 1000
        return any(left_ms > since_ms for left_ms in self._left_ms.values())

    def worker_starts(self, name):
        """Connect and subscribe. The jobs pile up in the worker until a step lets it work."""
        if name not in self._online:
            self._online[name] = join(self._site, name, WORKERS[name])
            self._note_visit(name)

    def _note_visit(self, name):
        if WORKERS[name].is_persistent:
            self._left_ms[name] = self._site.now_ms

    def worker_works(self, name, count=None):
        self.worker_starts(name)
        for packet in self._online[name].handle(count):
            self._backlog.handled(self._records.message_in(packet))

    def worker_crashes(self, name):
        if name in self._online:
            self._online.pop(name).lose()
            self._note_visit(name)

    def all_jobs_are_done(self, name):
        """One worker starts, and those that are online work until the group has nothing left."""

        def work():
            for one in list(self._online):
                self.worker_works(one)
            return not (self._is_named and self._backlog.missing)

        self.worker_starts(name)
        # After a kill, the jobs that a persistent member had wait five minutes for it.
        for one in self._left_ms if self._site.crashed_at else ():
            self.worker_starts(one)
        self._site.wait_for(work)
        missing = self._backlog.missing if self._is_named else []
        assert not missing, f"lost job: the group lacks {len(missing)}, the first is {missing[0]}"

    def on_check(self):
        self._backlog.apply_retention()
        # An ordinary group has taken on nothing. It hands over only the jobs that have waited without a member online.
        for job in self._before_name if not self._is_named else ():
            is_old = self._records.has_reached(job, days=1)
            if self._online or is_old or not self._has_lasting_member:
                self._backlog.excuse(job)

    def on_stopping(self):
        for name in self._online:
            self._note_visit(name)
        self._online.clear()

    def on_node_lost(self):
        for name in [name for name, connection in self._online.items() if not connection.is_open]:
            del self._online[name]
            self._note_visit(name)
        self._backlog.crashed()

    def on_started(self, has_crashed):
        if has_crashed:
            self._backlog.crashed()

    def on_balance(self):
        self.all_jobs_are_done("pod")
