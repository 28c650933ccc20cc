"""Follow the units of one column through the expressions of a plan, by abstract interpretation.

A *shadow* stands for the rows at one step of a plan. It has a row for each topic and unit that can get there, or for each
combination of them after a join. It ignores conditions that depend on more than the topic, so it may have too many
rows, but never too few. Its columns have the values that follow from the topic, and a *mark* in place of each value
that has a unit. Where two units meet, the mark becomes a mixture, which is an error once it reaches the result.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import count
from typing import NamedTuple

import duckdb

from highway.exporting.statements import Node

from .expressions import as_sql, conjuncts, function_name, has_arithmetic, operands, references

# `is_mixed` comes first, so that a mixture is the greatest mark. `one` and `other` are the numbers of sightings.
_MACROS = """
    create macro mark(name, number) as if(name is null, null, {is_mixed: false, unit: name, one: number, other: number});
    create macro meet(low, high) as
        if(low.unit <> high.unit and not high.is_mixed, {is_mixed: true, unit: '', one: low.one, other: high.one}, high);
    create macro mixture(mark) as if(mark.is_mixed, mark, null);
"""
NO_MARK = "mark(null::varchar, 0::bigint)"

_COUNTING = frozenset(("count", "approx_count_distinct", "string_agg", "group_concat", "listagg"))
_PICKING = re.compile(r"(first|last|any|nth)(_value)?|arbitrary|lag|lead|arg_?(min|max)\w*|(min|max)_by")


class MixtureError(Exception):
    """A result depends on two units. `args` has the number of a sighting of each."""


class Kind(Enum):
    """What a column of a shadow stands for."""

    KNOWN = auto()  # follows from the topic, the log and constants; the shadow has it
    VALUE = auto()  # is a checked value, or computed from one; the shadow has a mark
    VERDICT = auto()  # follows from comparing such a value; the shadow has a mark
    PACK = auto()  # follows from a pack or its unit, so a statement that selects or groups by it separates the units
    OTHER = auto()


class Column(NamedTuple):
    """A column of a shadow."""

    kind: Kind
    sql: str = "null"


OTHER = Column(Kind.OTHER)


class Scratch:
    """The database that holds the shadows."""

    def __init__(self, connection: duckdb.DuckDBPyConnection) -> None:
        self.connection = connection
        self.has_trusted = False  # whether the statement converts or separates units in a way that can't be checked
        self._numbers = count()
        connection.execute(_MACROS)

    def new_name(self) -> str:
        return f"x{next(self._numbers)}"

    def create(self, query: str, kind: str = "view") -> str:
        """Create a view or a table, and return its name."""
        name = self.new_name()
        self.connection.execute(f"create {kind} {name} as {query}")
        return name


@dataclass
class Shadow:
    """A shadow. In its methods, `guard` is an SQL condition for the rows that reach an expression."""

    scratch: Scratch
    source: str  # what follows FROM
    columns: list[Column]
    chosen_by: list[Column] = field(default_factory=list)  # the verdicts that have selected these rows
    is_exact: bool = False  # whether no condition has been ignored

    def projected(self, columns: Sequence[Column], kind: str = "view") -> Shadow:
        """Return a shadow with other columns, under new names."""
        both = [*columns, *self.chosen_by]
        named = [Column(column.kind, self.scratch.new_name()) for column in both]
        items = ", ".join(f"{old.sql} as {new.sql}" for old, new in zip(both, named, strict=True))
        source = self.scratch.create(f"select distinct {items or 'null'} from {self.source}", kind)
        return Shadow(self.scratch, source, named[: len(columns)], named[len(columns) :], self.is_exact)

    def add(self, sql: str, kind: str = "view") -> str:
        """Compute something for each row, and return its name."""
        name = self.scratch.new_name()
        self.source = self.scratch.create(f"select *, {sql} as {name} from {self.source}", kind)
        return name

    def known(self, node: Node) -> str | None:
        """Return SQL for an expression that follows from the topic."""
        sql = as_sql(node, [column.sql if column.kind is Kind.KNOWN else None for column in self.columns])
        try:
            if sql is not None and "try(" in sql:
                self.scratch.connection.execute(f"describe select {sql} from {self.source}")
        except duckdb.BinderException, duckdb.CatalogException:  # binding has changed a function's name or arguments
            return None
        return sql

    def narrowed(self, conditions: Sequence[Node | None], guard: str = "true") -> tuple[str, list[Column]]:
        """Return the guard of the rows that may meet all conditions, and the verdicts among the conditions."""
        parts = list(conjuncts(conditions))
        if any(Kind.PACK in self._kinds_in(part) for part in parts):
            self.scratch.has_trusted = True
            return "false", []
        guard = " and ".join([guard, *filter(None, map(self.known, parts))])
        return guard, _having(Kind.VERDICT, [self.evaluate(part, guard) for part in parts])

    def evaluate(self, node: Node, guard: str = "true") -> Column:
        """Return what an expression stands for."""
        kinds = self._kinds_in(node)
        if Kind.PACK in kinds:
            self.scratch.has_trusted = True
            return Column(Kind.PACK)
        if kinds.isdisjoint((Kind.VALUE, Kind.VERDICT)):
            sql = self.known(node)
            return OTHER if sql is None else Column(Kind.KNOWN, sql)
        if node["type"] == "BOUND_REF":
            return self.columns[int(node["index"])]
        if node["type"] == "CONJUNCTION_AND":
            guard, verdicts = self.narrowed([node], guard)
            return self._merged([_only(guard, verdict) for verdict in verdicts])
        if node["type"] == "CASE_EXPR":
            return self._case(operands(node), guard)
        return self._function(node, [self.evaluate(operand, guard) for operand in operands(node)], guard)

    def combined(self, call: Node, keys: Sequence[Column]) -> Column:
        """Return what an aggregate or a window function stands for, given the keys of its groups."""
        guard, verdicts = self.narrowed([call.get("filter"), call.get("filters")])
        first, *others = [self.evaluate(operand, guard) for operand in operands(call)] or [OTHER]
        orders = [
            *call.get("orders", ()),
            *call.get("arg_orders", ()),
            *(call.get("order_bys") or {}).get("orders", ()),
        ]
        others += [self.evaluate(order["expression"], guard) for order in orders]
        name = function_name(call)
        if not _marked([first]) or (name in _COUNTING and first.kind is Kind.VALUE):
            result = OTHER
        elif _PICKING.fullmatch(name):  # the result is one of the values, with either unit
            low, high = self._extremes(first, keys, guard)
            result = Column(first.kind, self.add(f"unnest(if({low}.unit <> {high}.unit, [{low}, {high}], [{high}]))"))
        else:
            (result,) = self.pooled([first], keys, guard)
        counted = [] if _PICKING.fullmatch(name) else self.chosen_by
        return self._merged(
            [result, *self.pooled(verdicts, keys, guard), *self.mixtures([*others, *counted], keys, guard)]
        )

    def pooled(self, columns: Iterable[Column], keys: Sequence[Column], guard: str = "true") -> list[Column]:
        """For each column with marks, return the mark of each row's whole group."""
        return [
            Column(column.kind, self.add("meet({}, {})".format(*self._extremes(column, keys, guard))))
            for column in _marked(columns)
        ]

    def mixtures(self, columns: Iterable[Column], keys: Sequence[Column], guard: str = "true") -> list[Column]:
        """Return the verdicts that follow from comparing each column's values within groups."""
        return [Column(Kind.VERDICT, f"mixture({pool.sql})") for pool in self.pooled(columns, keys, guard)]

    def units_in(self, columns: Iterable[Column]) -> set[str]:
        """Return the units that columns have. Raises MixtureError."""
        marks = ", ".join([NO_MARK, *(column.sql for column in _marked(columns))])
        query = f"select min(mark) from (select unnest([{marks}]) as mark from {self.source}) group by mark.unit"
        found = [mark for (mark,) in self.scratch.connection.execute(query).fetchall() if mark]
        for mark in found:
            if mark["is_mixed"]:
                raise MixtureError(mark["one"], mark["other"])
        return {mark["unit"] for mark in found}

    def _kinds_in(self, node: Node) -> set[Kind]:
        return {self.columns[reference["index"]].kind for reference in references(node)}

    def _case(self, parts: list[Node], guard: str) -> Column:
        results, is_by_topic = [], any(map(self.known, parts[:-1:2]))
        for when, then in zip([*parts[:-1:2], None], [*parts[1::2], parts[-1]], strict=True):
            reached, verdicts = self.narrowed([when], guard)
            result = self.evaluate(then, reached)
            if is_by_topic and result.kind is Kind.VALUE and has_arithmetic(then):  # a conversion
                self.scratch.has_trusted = True
                result = Column(Kind.VALUE, self._unless_alone(result, [], reached))
            results += [_only(reached, column) for column in (result, *verdicts)]
            if when and (known := self.known(when)):
                guard += f" and {known} is not true"
        return self._merged(results)

    def _function(self, node: Node, arguments: list[Column], guard: str) -> Column:
        values, constants = _having(Kind.VALUE, arguments), _having(Kind.KNOWN, arguments)
        name, is_comparison = function_name(node), node["type"].startswith("COMPARE_")
        if not values:
            return self._merged(arguments)
        if node["type"] in ("OPERATOR_IS_NULL", "OPERATOR_IS_NOT_NULL") or name in ("isnan", "isinf", "isfinite"):
            return OTHER
        if len(values) == 2 and name in ("*", "/"):  # the units may differ, as with volts and amperes
            left, right = (value.sql for value in values)
            mark = f"greatest({left}, {right})"
            is_ratio = f"({left}).unit = ({right}).unit" if name == "/" else "false"
            return Column(Kind.VALUE, self.add(f"if({is_ratio}, mixture({mark}), {mark})"))
        value = self._merged(arguments)
        if not is_comparison:
            return value
        mark = self._unless_alone(value, constants, guard) if constants else f"mixture({value.sql})"
        return Column(Kind.VERDICT, mark)

    def _unless_alone(self, value: Column, keys: Sequence[Column], guard: str) -> str:
        """Return a value's mark, or none if its group has one unit, for which a threshold or a factor was chosen."""
        (pool,) = self.pooled([value], keys, guard)
        return self.add(f"if({pool.sql}.is_mixed, {value.sql}, null)")

    def _merged(self, columns: Sequence[Column]) -> Column:
        """Return what is computed from columns of one row."""
        columns = _marked(columns)
        if len(columns) <= 1:
            return next(iter(columns), OTHER)
        values = ", ".join(value.sql for value in _having(Kind.VALUE, columns))
        verdicts = ", ".join([NO_MARK, *(verdict.sql for verdict in _having(Kind.VERDICT, columns))])
        if not values:
            return Column(Kind.VERDICT, self.add(f"greatest({verdicts})"))
        met = f"meet(least({values}), greatest({values}))"
        return Column(Kind.VALUE, self.add(f"coalesce(mixture(greatest({verdicts})), {met}, greatest({verdicts}))"))

    def _extremes(self, column: Column, keys: Sequence[Column], guard: str) -> tuple[str, str]:
        """Return SQL for the least and the greatest mark in each row's group."""
        mark = _only("false" if _having(Kind.PACK, keys) else guard, column).sql
        window = f"over (partition by {', '.join(key.sql for key in _having(Kind.KNOWN, keys)) or 'true'})"
        both = self.add(f"{{low: min({mark}) {window}, high: max({mark}) {window}}}", "table")
        return f"({both}.low)", f"({both}.high)"


def _having(kind: Kind, columns: Iterable[Column]) -> list[Column]:
    return [column for column in columns if column.kind is kind]


def _marked(columns: Iterable[Column]) -> list[Column]:
    return [column for column in dict.fromkeys(columns) if column.kind in (Kind.VALUE, Kind.VERDICT)]


def _only(guard: str, column: Column) -> Column:
    return column if guard == "true" else Column(column.kind, f"if({guard}, {column.sql}, null)")
