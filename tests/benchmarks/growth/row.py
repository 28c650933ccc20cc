"""What a row of the benchmark is, and how its costs are judged."""

from collections.abc import Callable
from dataclasses import dataclass, field

from tests.benchmarks.growth.meter import Cost

# How many times as much an operation may cost on a site that is ten times as large.
ONE = 2  # it concerns one item
ALL = 13  # it concerns all items of a kind
MAX_PAUSE_S = 0.25
FLOOR_S = 0.001  # a smaller cost counts as this one, because a timer of the broker can add as much


@dataclass
class Row:
    """`play` gets a Site, and does the operation once inside `site.timing()`.

    A row with `sizes` gets sites of its own, on which only those sizes grow.
    """

    name: str
    limit: int
    play: Callable
    sizes: dict = field(default_factory=dict)


def _row(limit, step, shows="", *, before=(), after=(), does=None, **sizes):
    """Return a row that times a step of `Site.do`, whose output must contain `shows`.

    `before` and `after` are a step or a list of steps, which aren't timed. `does` replaces a step that needs code.
    """

    def play(site):
        _do_all(site, before)
        with site.timing():
            output = site.do(does or step)
        _do_all(site, after)
        assert site.fill_in(shows) in output, f"{site.fill_in(shows)!r} is missing in {output[:500]!r}"

    return Row(_name_of(step, sizes), limit, play, sizes)


def on_one(*arguments, **options):
    return _row(ONE, *arguments, **options)


def on_all(*arguments, **options):
    return _row(ALL, *arguments, **options)


def operation(rows, limit, **sizes):
    """Add the decorated function to `rows`, as the `play` of a row with its name."""

    def add(play):
        rows.append(Row(_name_of(f"MQTT {play.__name__.replace('_', ' ')}", sizes), limit, play, sizes))
        return play

    return add


def _name_of(text, sizes):
    return f"{text} [{', '.join(sizes)}]" if sizes else text


def _do_all(site, steps):
    for step in steps if isinstance(steps, list | tuple) else [steps]:
        site.do(step)


@dataclass
class Result:
    row: Row
    usual: Cost
    tenfold: Cost

    @property
    def ratio(self):
        return max(self.tenfold.cpu_s, FLOOR_S) / max(self.usual.cpu_s, FLOOR_S)

    @property
    def pause_s(self):
        return max(self.usual.pause_s, self.tenfold.pause_s)

    @property
    def misses(self):
        is_missed = {"growth": self.ratio > self.row.limit, "pause": self.pause_s > MAX_PAUSE_S}
        return [name for name in is_missed if is_missed[name]]

    @property
    def badness(self):
        """The larger of the ratio and the pause, each relative to its limit."""
        return max(self.ratio / self.row.limit, self.pause_s / MAX_PAUSE_S)
