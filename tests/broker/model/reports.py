"""When a gap counts as reported to operators. All kinds of run use this one definition.

The broker must log the gap, count it for the health list if messages are known to be lost, and list it in `sessions show`
of each session that it concerns. A group without members has no such session. The list is read at once, because it ends
with its session.
"""

import logging
from collections import defaultdict

from highway.broker.delivery.groups.group import Group
from highway.broker.logs.reader import Reader
from highway.broker.operations import administration
from highway.broker.recent_losses import recently_missed


class Reports(logging.Handler):
    def __init__(self, patches):
        super().__init__()
        self.gaps = defaultdict(set)  # as (log, first offset, last offset), by the name of the session or group
        self._last_lines = []
        report_gap = Reader.report_gap

        def reading_reports(reader, core, log, gap):
            self._last_lines, missed_before = [], recently_missed(core)
            report_gap(reader, core, log, gap)
            owner, place = reader.session_or_group, (log, gap.from_offset, gap.to_offset - 1)
            is_counted = gap.reason == "unclean-stop" or _is_counted(core, owner.name, log, missed_before)
            if self._is_logged(owner.name, place) and is_counted and gap.may_be_loss and _is_listed(owner, place):
                self.gaps[owner.name].add(place)

        patches.setattr(Reader, "report_gap", reading_reports)

    def emit(self, record):
        self._last_lines.append(record)

    def _is_logged(self, name, place):
        return any(line.args[:3] == place and line.about["client"] == name for line in self._last_lines)

    def covers(self, name, log, offset):
        return any(log == of_log and first <= offset <= last for of_log, first, last in self.gaps[name])


def _is_counted(core, name, log, before):
    missed = recently_missed(core)
    return missed is not None and missed is not before and (missed.reader, missed.log) == (name, log)


def _is_listed(owner, place):
    sessions = owner.members if isinstance(owner, Group) else [owner]
    lists = (administration.session_detail(session, places=[])["missed"] for session in sessions)
    return all(place in [(one["log"], one["from"], one["to"]) for one in rows] for rows in lists)
