"""Follow the units of one column through the operators of a plan. `shadows` explains the method."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from highway.exporting.statements import TABLE, Node

from .expressions import contains, join_conditions
from .plans import OpaqueError
from .shadows import NO_MARK, OTHER, Column, Kind, Scratch, Shadow

_ONE_ROW = "(select null)"


class Flow:
    """Checks the plans of one query in their order."""

    def __init__(self, scratch: Scratch, readings: str, columns: Mapping[str, Column]) -> None:
        """`readings` names the shadow of the table, and `columns` has those of its columns that aren't OTHER."""
        self._scratch = scratch
        self._readings = readings
        self._columns = columns
        self._created: dict[str, Shadow] = {}  # the tables of earlier statements, by lower-case name
        self._common: dict[int, Shadow] = {}  # the subqueries of WITH, by their index

    def units_of_result(self, plan: Node) -> set[str]:
        """Return the units that a statement shows. Raises MixtureError or OpaqueError."""
        if plan["type"] in ("LOGICAL_CREATE_VIEW", "LOGICAL_CREATE_MACRO") or (
            plan["type"] in ("LOGICAL_CREATE_TABLE", "LOGICAL_SET") and not plan["children"]
        ):
            return set()
        if plan["type"] == "LOGICAL_CREATE_TABLE":
            self._created[plan["info"]["table"].lower()] = self._shadow(plan["children"][0])
            return set()
        is_wrapped = plan["type"] in ("LOGICAL_COPY_TO_FILE", "LOGICAL_SET")
        result = self._shadow(plan["children"][0] if is_wrapped else plan)
        # The reader can tell what `v > 30` means in a row only if the row shows where it is from.
        verdicts = [column for column in result.columns if column.kind is Kind.VERDICT]
        units = result.units_in([*result.columns, *result.pooled([*verdicts, *result.chosen_by], result.columns)])
        if plan["type"] == "LOGICAL_SET" and contains(plan, "LOGICAL_GET"):  # later plans have a wrong constant for it
            raise OpaqueError
        return units

    def _shadow(self, node: Node, *, is_cut: bool = False) -> Shadow:
        """Return the shadow of an operator's rows. With `is_cut`, their order decides which of them are kept."""
        kind, children = node["type"].removeprefix("LOGICAL_"), node["children"]
        match kind:
            case "GET" if not children:
                return self._table(node)
            case "DUMMY_SCAN":
                return Shadow(self._scratch, _ONE_ROW, [OTHER], is_exact=True)
            case "EXPRESSION_GET" if children[0]["type"] == "LOGICAL_DUMMY_SCAN":
                return self._values(node["expressions"])
            case "MATERIALIZED_CTE":
                self._common[node["table_index"]] = self._shadow(children[0])
                return self._shadow(children[1], is_cut=is_cut)
            case "CTE_REF" if node["cte_index"] in self._common:
                common = self._common[node["cte_index"]]
                return common.projected(common.columns)
            case "UNION":
                return self._union([self._shadow(child) for child in children])
            case "EXCEPT" | "INTERSECT":
                left, right = map(self._shadow, children)
                right.units_in([*right.columns, *right.chosen_by])
                return replace(left, is_exact=False)
            case "CROSS_PRODUCT" | "COMPARISON_JOIN" | "ASOF_JOIN" | "ANY_JOIN":
                return self._join(node, *map(self._shadow, children))
        if len(children) != 1 or node.get("projection_map") or node.get("projections"):
            raise OpaqueError
        rows = self._shadow(children[0], is_cut=kind == "LIMIT" or (is_cut and kind == "PROJECTION"))
        return _after(kind, node, rows, is_cut=is_cut)

    def _table(self, node: Node) -> Shadow:
        name = (node.get("function_data") or {}).get("table", "").lower()
        if name in self._created:
            table = self._created[name]
        else:
            columns = [self._columns.get(column, OTHER) if name == TABLE else OTHER for column in node["names"]]
            table = Shadow(
                self._scratch, self._readings if name == TABLE else _ONE_ROW, columns, is_exact=name == TABLE
            )
        positions = [one["index"] for one in node["column_indexes"]]  # a row's id has a position beyond the columns
        return table.projected([table.columns[at] if at < len(table.columns) else OTHER for at in positions])

    def _values(self, rows: list[list[Node]]) -> Shadow:
        empty = Shadow(self._scratch, _ONE_ROW, [])
        cells = [[empty.evaluate(cell) for cell in row] for row in rows]
        kinds = [Kind.OTHER if OTHER in column else Kind.KNOWN for column in zip(*cells, strict=True)]
        texts = ", ".join(f"({', '.join(cell.sql for cell in row)})" for row in cells)
        columns = [Column(kind, f"col{position}") for position, kind in enumerate(kinds)]
        return Shadow(self._scratch, f"(values {texts})", columns, is_exact=True).projected(columns)

    def _union(self, sides: Sequence[Shadow]) -> Shadow:
        sides = [side.projected(side.columns) for side in sides]
        columns = [
            Column(_common_kind({column.kind for column in alike}), self._scratch.new_name())
            for alike in zip(*(side.columns for side in sides), strict=True)
        ]
        queries = []
        for side in sides:
            items = [f"{_as_kind(new.kind, old)} as {new.sql}" for old, new in zip(side.columns, columns, strict=True)]
            queries.append(f"select {', '.join([*items, *(one.sql for one in side.chosen_by)])} from {side.source}")
        source = self._scratch.create(" union all by name ".join(queries))
        chosen_by = [verdict for side in sides for verdict in side.chosen_by]
        return Shadow(self._scratch, source, columns, chosen_by, all(side.is_exact for side in sides))

    def _join(self, node: Node, left: Shadow, right: Shadow) -> Shadow:
        # Tables, because each side is read twice, which would double the work with each further join.
        left, right = left.projected(left.columns, "table"), right.projected(right.columns, "table")
        conditions = join_conditions(node, len(left.columns))
        columns, chosen_by = [*left.columns, *right.columns], [*left.chosen_by, *right.chosen_by]
        pairs = Shadow(self._scratch, f"{left.source}, {right.source}", columns, chosen_by)
        known = [pairs.known(condition) for condition in conditions]
        # Whether a left row has a partner is certain only if nothing about the right side is ignored.
        is_certain = right.is_exact and None not in known
        has_partner = f"exists (from {right.source} where {' and '.join(['true', *filter(None, known)])})"
        unmatched = f"from {left.source} where not {has_partner if is_certain else 'false'}"
        pairs = _filtered(pairs, conditions)

        kind = node.get("join_type", "INNER")
        if kind == "SEMI":
            return replace(pairs, columns=left.columns)
        if kind in ("MARK", "ANTI"):
            pairs.units_in(pairs.pooled(pairs.chosen_by[len(left.chosen_by) :], []))
        if kind == "ANTI":
            return replace(left, source=self._scratch.create(unmatched), is_exact=False)
        if kind == "MARK":
            mark = Column(Kind.KNOWN, left.add(has_partner)) if is_certain else OTHER
            return replace(left, columns=[*left.columns, mark], is_exact=False)
        if kind not in ("INNER", "LEFT", "SINGLE", "RIGHT", "FULL"):
            raise OpaqueError
        queries = [f"from {pairs.source}"]
        if kind in ("LEFT", "SINGLE", "FULL"):
            queries.append(unmatched)
        if kind in ("RIGHT", "FULL"):
            queries.append(f"from {right.source}")
        columns = _kept(left, node.get("left_projection_map")) + _kept(right, node.get("right_projection_map"))
        return replace(pairs, source=self._scratch.create(" union all by name ".join(queries)), columns=columns)


def _after(kind: str, node: Node, rows: Shadow, *, is_cut: bool) -> Shadow:
    """Return the shadow of an operator with one input."""
    expressions = node.get("expressions", ())
    match kind:
        case "PROJECTION":
            return rows.projected([rows.evaluate(one) for one in expressions])
        case "FILTER":
            return _filtered(rows, expressions)
        case "AGGREGATE_AND_GROUP_BY":
            return _grouped(rows, node)
        case "WINDOW":
            added = [rows.combined(call, [rows.evaluate(key) for key in call["partitions"]]) for call in expressions]
            return replace(rows, columns=rows.columns + added)
        case "UNNEST":
            lists = [rows.evaluate(one["child"]) for one in expressions]
            if len(lists) == 1 and lists[0].kind is Kind.KNOWN:
                item = Column(Kind.KNOWN, rows.add(f"unnest({lists[0].sql})"))
                return replace(rows, columns=[*rows.columns, item])
            items = [OTHER if one.kind is Kind.KNOWN else one for one in lists]
            return replace(rows, columns=rows.columns + items, is_exact=False)
        case "ORDER_BY":
            return _ranked(rows, node["orders"], []) if is_cut else rows
        case "DISTINCT":
            keys = [rows.evaluate(key) for key in node["distinct_targets"]]
            return _ranked(rows, (node.get("order_by") or {}).get("orders", ()), keys)
        case "LIMIT" | "SAMPLE":
            return replace(rows, is_exact=False)
    raise OpaqueError


def _filtered(rows: Shadow, conditions: Sequence[Node]) -> Shadow:
    # First apply what is known, so that the other conditions are checked on few rows.
    known = [rows.known(condition) for condition in conditions]
    source = rows.scratch.create(f"from {rows.source} where {' and '.join(['true', *filter(None, known)])}")
    rows = replace(rows, source=source, is_exact=rows.is_exact and None not in known)
    guard, verdicts = rows.narrowed(conditions)
    source = rows.scratch.create(f"from {rows.source} where {guard}")
    return replace(rows, source=source, chosen_by=rows.chosen_by + verdicts)


def _grouped(rows: Shadow, node: Node) -> Shadow:
    keys = [rows.evaluate(key) for key in node.get("groups", ())]
    sets = node.get("grouping_sets", ())
    always = [key for position, key in enumerate(keys) if all(position in one for one in sets)]
    chosen_by = rows.pooled(rows.chosen_by, always) + rows.mixtures(keys, always)
    rows.chosen_by = []
    results = [rows.combined(call, always) for call in node["expressions"]]
    groupings = [OTHER] * len(node.get("grouping_functions", ()))
    keys = [key if key in always or key.kind is Kind.VALUE else OTHER for key in keys]
    return replace(rows, chosen_by=chosen_by, is_exact=False).projected(keys + results + groupings)


def _ranked(rows: Shadow, orders: Sequence[Node], keys: list[Column]) -> Shadow:
    """Return the rows that an order chooses in each group with the same keys."""
    verdicts = []
    for order in orders:
        column = rows.evaluate(order["expression"])
        verdicts += rows.mixtures([column], keys)
        keys = [*keys, column]
    return replace(rows, chosen_by=rows.chosen_by + verdicts, is_exact=False)


def _kept(side: Shadow, positions: list[int] | None) -> list[Column]:
    return [side.columns[position] for position in positions] if positions else side.columns


def _common_kind(kinds: set[Kind]) -> Kind:
    if len(kinds) == 1:
        return kinds.pop()
    return next((kind for kind in (Kind.VALUE, Kind.VERDICT) if kind in kinds), Kind.OTHER)


def _as_kind(kind: Kind, column: Column) -> str:
    return column.sql if column.kind is kind else "null" if kind is Kind.OTHER else NO_MARK
