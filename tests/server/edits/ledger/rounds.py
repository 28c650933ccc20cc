"""One edit from start to end: apply it without consent, live with the hold, then complete it or take it back."""

import re
from copy import deepcopy

from tests.server.edits.ledger.advice import ALLOW_TRIM, Advice, advice_in_status, reload_words
from tests.server.edits.ledger.book import DEVICES, LIMIT_KEYS, MAX_BYTES, Excuse
from tests.server.edits.ledger.layout import DAY_S
from tests.server.edits.ledger.site import expect

# About as many iterations as the event loop needs for a reload with --rename.
_RELOAD_ITERATIONS, _CLUSTER_RELOAD_ITERATIONS = 40, 120


class Round:
    """`run.layout` is the completed configuration, and `file` the edited one."""

    def __init__(self, run):
        self._run = run
        self._rng, self._site, self._book, self._audit = run.rng, run.site, run.book, run.audit
        self._before = run.layout
        self._file = deepcopy(run.layout)
        self._nodes = self._rng.sample(self._site.nodes, len(self._site.nodes))
        self._has_consent = False
        self._has_started = False  # whether a broker has started with the edited file
        self._is_refused = False  # whether the broker runs with an older file than the edited one
        self._doomed = {}  # what the consent must delete, by (log, key)
        self._handed_over = set()  # the old names that the operator has passed to --rename
        self._taken_back = {}  # the former name of each reader of an edit that was taken back

    def play(self, way=None):
        """`way` is one of `WAYS`, by default a random one."""
        self._site.trace.append("EDIT " + "; ".join(self._run.editor.edit(self._file)))
        self._write()
        way = way or self._rng.choices(list(WAYS), list(WAYS.values()))[0]
        self._accept_harmless_limits()
        advice = self._checked(way(self))
        for step, chance in (self._restart, 0.3), (self._edit_during_hold, 0.5), (self._publish_during_hold, 0.3):
            if advice and self._rng.random() < chance:
                advice = self._checked(step(advice))
        if advice and self._rng.random() < 0.25:
            advice = self._take_back()
        if advice:
            self._complete(self._rng.choice(advice))
        self._check_effect()

    def _write(self):
        self._site.write(self._file.config(self._run.targets))
        names = {reader.full_name for reader in self._before.readers.values()}
        for role, reader in self._file.readers.items():
            if reader.full_name not in names and reader.full_name in self._run.used_names:
                self._book.allow_repeats(role, Excuse.NAME_IS_BACK)

    # What is at stake.

    def _removed_readers(self):
        names = {reader.full_name for reader in self._file.readers.values()}
        return {role: one for role, one in self._before.readers.items() if one.full_name not in names}

    def _left_out(self):
        """Return, by role, the messages for a bridge or sink that its edited filter doesn't match."""
        book, readers = self._book, self._file.readers.items()
        kept = {role: book.matching(one.topic_filter, book.owed[role]) for role, one in readers if one.kind != "group"}
        return {role: book.owed[role] - kept[role] for role in kept if book.owed[role] - kept[role]}

    def _heirs(self):
        readers, removed = self._file.readers, self._removed_readers()
        return {one.full_name: readers[role].full_name for role, one in removed.items() if role in readers}

    def _doomed_by_limits(self):
        now_ms = self._site.now_ms()
        self._book.apply_limits(now_ms)
        doomed = {
            (log, key): self._book.doomed(log, entry, key, now_ms)
            for log, entry in self._file.logs.items()
            for key in LIMIT_KEYS
        }
        doomed[MAX_BYTES, ""] = self._book.doomed_by_total(self._file.max_bytes)
        return {subject: numbers for subject, numbers in doomed.items() if numbers}

    def _stakes(self):
        """Return the names of the logs and readers that the edit would certainly rob. Each has alternatives."""
        if self._has_consent:
            return []
        stakes = [(log,) for log, _ in self._doomed_by_limits()]
        with_backlog = [one for role, one in self._removed_readers().items() if self._book.owed[role]]
        stakes += [(one.full_name, one.key) for one in with_backlog if one.full_name not in self._handed_over]
        for role in self._left_out():
            stakes.append(
                tuple(layout.readers[role].name for layout in (self._before, self._file) if role in layout.readers)
            )
        if self._before.has_mailbox and not self._file.has_mailbox and self._book.owed[DEVICES]:
            if self._has_started and self._audit.reports_orphans():
                self._site.trace.append(f"  (the commands need no advice: {Excuse.MAILBOX_AT_START.name})")
            else:
                stakes.append(tuple(layout.entries["commands"]["log"] for layout in (self._before, self._file)))
        return stakes

    def _accept_harmless_limits(self):
        """Apply Excuse.DELETES_NOTHING_YET, key by key."""
        doomed = self._doomed_by_limits()
        for log, entry in self._file.logs.items():
            accepted = self._book.limits.setdefault(log, {})
            for key in LIMIT_KEYS:
                # A raised limit takes effect only with the rest of the edit.
                is_new = key in entry and entry[key] != accepted.get(key)
                if is_new and (log, key) not in doomed and self._book.is_lower(entry, accepted, key):
                    self._site.trace.append(f"  ({log} may apply `{key}`: {Excuse.DELETES_NOTHING_YET.name})")
                    accepted[key] = entry[key]

    def _checked(self, advice):
        """Check the state after a step, and return the advice that the operator has got."""
        lines = [f"  {one.node.name} advises: {one.text}" for one in advice if not self._is_refused]
        self._site.trace.extend(line for line in lines if line not in self._site.trace)
        if not self._has_consent:
            self._audit.check_held(self._file)
        self._audit.check_stored()
        self._check_told(advice)
        self._check_needed(advice)
        return advice

    def _check_needed(self, advice):
        for one in advice:
            # Another node can't know what the node that runs the sink still has to send.
            text = (
                re.sub(r"which also accepts the losses of [^)|]*", "", one.text) if self._site.is_cluster else one.text
            )
            expect(not re.search(r"\bidle\d", text), "needless: an advice names the idle sink", one.text)
        if not self._is_refused:
            new = {
                one.name
                for role, one in self._file.readers.items()
                if one.noun == "sink" and role not in self._run.used_roles
            }

            def held():
                return new - {one["bridge"] for one in self._site.first.started_forwarders()}

            self._site.wait_until_gone(held, "needless: a sink for a new target doesn't run", step_s=0)

    def _check_told(self, advice):
        for names in self._stakes():
            is_named = any(one.names(name) for one in advice for name in names)
            expect(is_named, f"told: no advice names the loss of {names[0]}")

    # The ways to apply an edit. Each returns the advice.

    def _advice_in_status(self):
        self._is_refused = False
        if self._site.is_cluster:
            self._audit.wait_for_retention()  # by then, the nodes have exchanged their entries
        return [advice for node in self._nodes for advice in advice_in_status(node)]

    def _reload(self):
        refusals = []
        for node in self._nodes:
            result = self._site.command(node, "reload")
            if result.code:
                refusals.append(Advice.of_refusal(node, result.err))
        self._is_refused = bool(refusals)
        if len(refusals) == len(self._nodes):
            differences = self._audit.differences_from(self._before) if self._file != self._before else ()
            expect(not differences, "refused: a refused reload has changed something", *differences)
        elif refusals:
            self._note_start()  # the other node runs the new names
        return refusals or self._advice_in_status()

    def _note_start(self):
        self._has_started = True
        for role in self._removed_readers():
            self._book.allow_repeats(role, Excuse.NEW_NAME_HAS_RUN)

    def _restart(self, _advice=None, *flags):
        self._note_start()
        is_killed, is_rolling = self._rng.random() < 0.5, self._rng.random() < 0.6
        self._site.restart(self._nodes, *flags, is_killed=is_killed, is_rolling=is_rolling)
        return self._advice_in_status()

    def _interrupt(self, node, words):
        self._note_start()
        most = _CLUSTER_RELOAD_ITERATIONS if self._site.is_cluster else _RELOAD_ITERATIONS
        self._site.interrupt(node, self._rng.randint(5, most), *words)

    def _interrupted_reload(self):
        self._interrupt(self._nodes[0], ["reload"])
        self._site.restart(self._nodes[1:], is_killed=False, is_rolling=True)
        return self._advice_in_status()

    def _consent_at_once(self):
        if self._rng.random() < 0.5:
            self._consent(reload_words((), allows_trim=True))
            for role in self._removed_readers().keys() & self._file.readers.keys():
                self._start_anew(role)
            advice = self._restart(None, ALLOW_TRIM)
            expect(not advice, "effect: a start with --allow-trim holds the edit", *(one.text for one in advice))
        else:
            heirs = self._heirs().items()
            self._follow(Advice(self._nodes[0], "", reload_words(heirs, allows_trim=True)), is_asked=False)
        return []

    # During a hold.

    def _edit_during_hold(self, advice):
        if self._is_refused:
            return advice
        entries = deepcopy(self._file.entries)
        self._site.trace.append("EDIT " + self._run.editor.edit_harmlessly(self._file))
        self._write()
        for node in self._nodes:
            result = self._site.command(node, "reload")
            if result.code and entries != self._file.entries and self._audit.holds_entries(node):
                self._site.trace.append(f"  (the reload may be refused: {Excuse.CLUSTER_ENTRIES.name})")
                self._is_refused = True
                return [Advice.of_refusal(node, result.err)]
            expect(result.code == 0, "hold: a harmless edit is refused", result.err)
            limits = node.get("config")["effective"]["limits"]
            expect(self._file.limits.items() <= limits.items(), "hold: a harmless edit has no effect")
        return self._advice_in_status()

    def _publish_during_hold(self, advice):
        earlier = set(self._book.messages)
        self._run.fill(has_mailbox=self._before.has_mailbox and self._file.has_mailbox)
        for role, numbers in self._left_out().items() if self._has_started else ():
            if role not in self._removed_readers():
                self._book.give_up(role, numbers - earlier, Excuse.TOPIC_WAS_REMOVED)
        if self._before.has_mailbox and not self._file.has_mailbox:
            self._site.trace.append("the devices connect")
            self._run.traffic.wake_devices()
        return advice

    def _take_back(self):
        self._site.trace.append("EDIT take it back")
        held, self._file = self._file, deepcopy(self._before)
        self._write()
        has_run = not self._is_refused or self._site.is_cluster
        # A new name that has run has a backlog of its own, so the broker may ask about that.
        self._run.used_names |= {reader.full_name for reader in held.readers.values() if has_run}
        advice = self._restart() if self._rng.random() < 0.3 else self._reload()
        may_ask = has_run and (held.readers != self._file.readers or held.entries != self._file.entries)
        expect(may_ask or not advice, "hold: taking an edit back needs consent", *(one.text for one in advice))
        self._taken_back = {
            one.full_name: self._file.readers[role].full_name
            for role, one in held.readers.items()
            if role in self._file.readers
        }
        return self._checked(advice)

    # Completing an edit.

    def _consent(self, words):
        """Note in the ledger what a command allows."""
        book, readers = self._book, self._file.readers
        for old, new in Advice(None, "", words).renames:
            self._handed_over.add(old)
            for role, reader in self._removed_readers().items():
                if reader.full_name == old and role not in readers:
                    book.give_up(role, book.messages, Excuse.OTHER_HEIR)
                    heir = next(role for role, one in readers.items() if one.full_name == new)
                    book.allow_repeats(heir, Excuse.OTHER_HEIR)
        if ALLOW_TRIM not in words or self._has_consent:
            return
        self._doomed = self._sealed(self._doomed_by_limits())
        for role, reader in self._removed_readers().items():
            if reader.kind == "group":  # a removed bridge or sink continues if its name comes back
                kept = book.matching(readers[role].topic_filter, book.owed[role]) if role in readers else set()
                book.give_up(role, book.owed[role] - kept, Excuse.CONSENT)
        for role, numbers in self._left_out().items():
            book.give_up(role, numbers, Excuse.CONSENT)
        for log, entry in self._file.logs.items():
            accepted = book.limits.setdefault(log, {})
            accepted |= {key: entry[key] for key in LIMIT_KEYS if key in entry and book.is_lower(entry, accepted, key)}
        book.max_bytes = book.max_bytes or self._file.max_bytes
        self._has_consent = True

    def _start_anew(self, role):
        """Note that a new name gets no backlog, and begins by its own `start`."""
        self._book.give_up(role, self._book.messages, Excuse.CONSENT)
        if role == "parquet":  # it refuses to overwrite another sink's files, and asks for a directory of its own
            self._audit.note_arrivals()
            self._run.targets.empty_directory()

    def _complete(self, advice):
        self._follow(advice)
        for _ in range(len(self._removed_readers()) + 1):  # each ambiguous heir has a command of its own
            if self._is_refused or self._has_consent or not (rest := self._advice_in_status()):
                break
            self._site.trace.append(f"  (another command may follow: {Excuse.RENAME_FIRST.name})")
            self._follow(self._rng.choice(self._checked(rest)), may_be_killed=False)

    def _follow(self, advice, *, is_asked=True, may_be_killed=True):
        """Run the command of an advice, and in a cluster reload the other node too."""
        heirs = self._taken_back | self._heirs()
        advice = advice.completed(heirs)
        for old, new in advice.renames:
            expect(heirs.get(old, new) == new, f"advice: the backlog of {old} would go to {new}, and not to its heir")
        if is_asked and ALLOW_TRIM in advice.words:
            self._check_told([advice])
            for role, reader in self._removed_readers().items():
                # A health problem can't know an ambiguous heir of another problem's reader, and says what that costs.
                is_left_out = reader.full_name in heirs and reader.full_name not in dict(advice.renames)
                if is_left_out and not self._is_refused and advice.names(reader.key):
                    self._start_anew(role)
        self._consent(advice.words)
        if may_be_killed and self._rng.random() < 0.3:
            self._interrupt(advice.node, advice.words)
            self._audit.check_stored()
            self._is_refused = False
            problems = advice_in_status(advice.node)
            for _ in problems:  # if their heirs are ambiguous, each has a command of its own
                for again in advice_in_status(advice.node)[:1]:
                    self._site.trace.append(f"  {again.node.name} advises: {again.text}")
                    self._follow(again, may_be_killed=False)
            if problems:
                return
        else:
            result = self._site.command(advice.node, *advice.words)
            expect(result.code == 0, "advice: the command fails", result.err)
        for node in self._nodes:
            if node is not advice.node:
                self._complete_at(node)

    def _complete_at(self, node):
        result = self._site.command(node, "reload")
        for advice in [Advice.of_refusal(node, result.err)] if result.code else advice_in_status(node)[:1]:
            words = advice.completed(self._taken_back | self._heirs()).words
            self._consent(words)
            result = self._site.command(node, *words)
            expect(result.code == 0, "advice: the command fails at the other node", result.err)

    def _check_effect(self):
        site = self._site

        def unfinished():
            problems = [advice.text for node in self._nodes for advice in advice_in_status(node)]
            return problems + self._audit.differences_from(self._file)

        def untouched():
            return [subject for subject, numbers in self._doomed.items() if numbers <= self._kept_under(*subject)]

        site.wait_until_gone(unfinished, "effect: the edit isn't complete", step_s=1)
        site.wait_until_gone(untouched, "effect: these limits delete nothing")
        self._audit.check_stored()
        self._run.complete(self._file)

    def _kept_under(self, log, key):
        if key == "history":
            return self._audit.readings()
        return self._audit.stored_in(["camera1" if log == MAX_BYTES else log])

    def _sealed(self, doomed):
        """Leave out a compaction that has only messages of the last day: it doesn't touch the active segment."""
        before_ms = self._site.now_ms() - 1000 * DAY_S
        return {
            (log, key): numbers
            for (log, key), numbers in doomed.items()
            if key != "cleanup" or self._book.messages[min(numbers)].time_ms < before_ms
        }


# The weights of the ways to apply an edit.
WAYS = {Round._reload: 8, Round._restart: 7, Round._interrupted_reload: 2, Round._consent_at_once: 3}
