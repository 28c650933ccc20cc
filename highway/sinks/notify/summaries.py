"""Build the text of one notification: open alarms first, then cleared alarms, then other messages.

For services with a size limit, shorter versions omit lines, starting with the last of these sections.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from itertools import chain, zip_longest

from highway.alarms.alarm import Alarm
from highway.foundations.log_lines import counted

from .sentences import lasting_sentence, sentence_of

MAX_OPEN_LINES = 100
MAX_LISTED = 20  # lines per section: cleared alarms, open alarms listed with an all-clear, and other messages
MAX_COUNTED = 1000  # beyond this many other open alarms, the headline says "over 1,000"
_HOLDING = " It changes often, so its next changes are held back."


class NotificationSummary:
    """Builds one notification. It counts all alarms and messages, but keeps only a bounded number of lines."""

    def __init__(self) -> None:
        self.others_open = 0  # alarms that only the headline counts, up to one more than MAX_COUNTED
        self._begun: Counter[str] = Counter()  # newly fired alarms, by `AlarmKind.label`
        self._lasting = self._ended = self._messages = 0
        # Keyed by (not urgent, is reminder), then by kind. The kinds alternate in the output, so a single warm freezer
        # is still listed among 500 silent sensors.
        self._open_lines: dict[tuple[bool, bool], dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
        self._last_ended: deque[tuple[Alarm, Alarm | None]] = deque(maxlen=MAX_LISTED)
        self._message_lines: deque[str] = deque(maxlen=MAX_LISTED)

    def __len__(self) -> int:
        return self._begun.total() + self._lasting + self._ended + self._messages

    @property
    def has_all_clear(self) -> bool:
        return self._ended > 0

    def add_begun(self, alarm: Alarm, *, begins_hold: bool = False) -> None:
        """Add a newly fired alarm."""
        self._begun[alarm.kind.label] += 1
        lines = self._open_lines[not alarm.urgent, False][alarm.kind.label]
        if len(lines) < MAX_OPEN_LINES:
            lines.append(sentence_of(alarm) + (_HOLDING if begins_hold else ""))

    def add_lasting(self, alarm: Alarm) -> None:
        """Add an open alarm as a reminder."""
        self._lasting += 1
        lines = self._open_lines[not alarm.urgent, True][alarm.kind.label]
        if len(lines) < MAX_OPEN_LINES:
            lines.append(lasting_sentence(alarm))

    def add_ended(self, end: Alarm, unsent_beginning: Alarm | None = None) -> None:
        """Add an all-clear."""
        self._ended += 1
        self._last_ended.append((end, unsent_beginning))

    def add_messages(self, count: int, newest_lines: Iterable[str]) -> None:
        """Add `count` messages that are not alarms, with the lines of the newest ones."""
        self._messages += count
        self._message_lines += newest_lines

    def texts(self) -> list[str]:
        """Return versions of the text from longest to shortest, for size limits. The summary must not be empty."""
        open_lines = [line for rank in sorted(self._open_lines) for line in _in_turns(self._open_lines[rank].values())]
        ended_lines = [_ended_line(*pair) for pair in self._last_ended]
        if len(self) == 1 and (open_lines or not self.others_open):
            (line,) = chain(open_lines, ended_lines, self._message_lines)
            return self._single(line)
        del open_lines[MAX_OPEN_LINES:]
        parts = [open_lines, ended_lines, list(self._message_lines)]
        if len(open_lines) < self._open:
            parts = [open_lines]  # list nothing else while some open alarms are omitted
        forms = [_first_lines(parts, count) for count in range(sum(map(len, parts)), 0, -1)]
        # The shortest version is the first line without the headline, because the sensor's name matters more.
        one_line = f"{forms[-1][0]} (+{len(self) - 1:,})" if len(self) > 1 else forms[-1][0]
        return [*map(self._text, forms), one_line]

    @property
    def _open(self) -> int:
        return self._begun.total() + self._lasting

    def _single(self, line: str) -> list[str]:
        if self._lasting:
            line = f"Still open: {line}"
        return [f"{line}\n\n{self._still_open(0, 'other alarm').capitalize()}.", line] if self.others_open else [line]

    def _text(self, lines: list[str]) -> str:
        unlisted, unlisted_open = len(self) - len(lines), self._open - len(lines)
        share = "all" if unlisted_open == unlisted else f"{unlisted_open:,} of them"
        of_them = f", {share} open" if unlisted_open > 0 else ""
        last = [f"Not listed: {unlisted:,} more{of_them}."] if unlisted else []
        return "\n".join([self._headline(), "", *lines, *last])

    def _headline(self) -> str:
        parts = []
        if self._begun:
            kinds = ", ".join(f"{count:,} {label}" for label, count in self._begun.most_common())
            parts.append(f"{counted(self._begun.total(), 'alarm')}: {kinds}")
        if self._lasting or self.others_open:
            parts.append(self._still_open(self._lasting, "other alarm" if parts else "alarm"))
        if self._ended:
            parts.append(f"{self._ended:,} ended")
        if self._messages:
            parts.append(counted(self._messages, "message"))
        return "; ".join(parts).capitalize()

    def _still_open(self, listed: int, noun: str) -> str:
        over = "over " if self.others_open > MAX_COUNTED else ""
        return f"{over}{counted(listed + min(self.others_open, MAX_COUNTED), noun)} still open"


def _in_turns(groups: Iterable[list[str]]) -> Iterable[str]:
    return filter(None, chain.from_iterable(zip_longest(*groups)))


def _ended_line(end: Alarm, beginning: Alarm | None) -> str:
    return sentence_of(end) if beginning is None else f"{sentence_of(end)} Before that, {sentence_of(beginning)}"


def _first_lines(parts: list[list[str]], count: int) -> list[str]:
    """Return `count` lines: those of the open alarms first, and then the newest of each other part."""
    lines = parts[0][:count]
    for part in parts[1:]:
        lines += part[max(0, len(part) - (count - len(lines))) :]
    return lines
