"""Read the expressions of a bound plan, and write those back as SQL that depend only on known columns."""

from collections.abc import Iterator, Sequence
from copy import deepcopy

from highway.exporting.statements import Node

_TEXT_AND_NUMBERS = frozenset(
    ("VARCHAR", "BOOLEAN", "TINYINT", "SMALLINT", "INTEGER", "BIGINT", "FLOAT", "DOUBLE", "DECIMAL")
)
_INFIXES = {
    "COMPARE_EQUAL": "=",
    "COMPARE_NOTEQUAL": "<>",
    "COMPARE_LESSTHAN": "<",
    "COMPARE_GREATERTHAN": ">",
    "COMPARE_LESSTHANOREQUALTO": "<=",
    "COMPARE_GREATERTHANOREQUALTO": ">=",
    "COMPARE_DISTINCT_FROM": "is distinct from",
    "COMPARE_NOT_DISTINCT_FROM": "is not distinct from",
    "CONJUNCTION_AND": "and",
    "CONJUNCTION_OR": "or",
}
_TEMPLATES = {
    "COMPARE_IN": "({first} in ({rest}))",
    "COMPARE_NOT_IN": "({first} not in ({rest}))",
    "OPERATOR_NOT": "(not {first})",
    "OPERATOR_IS_NULL": "({first} is null)",
    "OPERATOR_IS_NOT_NULL": "({first} is not null)",
    "OPERATOR_COALESCE": "coalesce({first}, {rest})",
}


def operands(node: Node) -> list[Node]:
    """Return the direct parts of an expression. Those of a CASE are: when, then, ..., else."""
    if "case_checks" in node:
        return [*(one[key] for one in node["case_checks"] for key in ("when_expr", "then_expr")), node["else_expr"]]
    return [node["child"]] if "child" in node else node.get("children") or []


def function_name(node: Node) -> str:
    """Return the lower-case name of a function, an operator or a window function."""
    return str(node["qname"]["path"][-1] if node.get("qname") else node["type"].removeprefix("WINDOW_")).lower()


def references(node: Node) -> Iterator[Node]:
    """Yield an expression's references to columns. Those of a lambda are operands of its function."""
    if node["type"] == "BOUND_REF":
        yield node
    for operand in operands(node):
        yield from references(operand)


def has_arithmetic(node: Node) -> bool:
    """Return whether an expression adds, subtracts, multiplies or divides."""
    return function_name(node) in ("+", "-", "*", "/", "//") or any(map(has_arithmetic, operands(node)))


def contains(plan: Node, *endings: str) -> bool:
    """Return whether a plan has an operator whose type has one of some endings."""
    return plan["type"].endswith(endings) or any(contains(child, *endings) for child in plan["children"])


def conjuncts(nodes: Sequence[Node | None]) -> Iterator[Node]:
    """Yield the parts of conditions that must all be true."""
    for node in filter(None, nodes):
        yield from conjuncts(operands(node)) if node["type"] == "CONJUNCTION_AND" else [node]


def join_conditions(join: Node, left_columns: int) -> list[Node]:
    """Return the conditions of a join, as expressions over the columns of both sides."""

    def compared(one: Node) -> Node:
        right = deepcopy(one["right"])
        for reference in references(right):
            reference["index"] += left_columns
        return {"type": one["comparison"], "children": [one["left"], right]}

    whole = [one["left"] if one["comparison"] == "INVALID" else compared(one) for one in join.get("conditions", ())]
    return list(conjuncts([*whole, join.get("condition")]))


def as_sql(node: Node, columns: Sequence[str | None]) -> str | None:
    """Return an expression as SQL, or None if it reads a column that is None, or has an unsupported part.

    The SQL gives NULL instead of an error, because conditions that the check can't evaluate may guard it.
    """
    kind = node["type"]
    if kind == "BOUND_REF":
        return columns[node["index"]]
    if kind == "VALUE_CONSTANT":
        return _literal(node["value"])
    found = [as_sql(operand, columns) for operand in operands(node)]
    parts = [part for part in found if part is not None]
    if len(parts) < len(found):
        return None
    if kind in _INFIXES:
        return f"({f' {_INFIXES[kind]} '.join(parts)})"
    if kind in _TEMPLATES:
        return _TEMPLATES[kind].format(first=parts[0], rest=", ".join(parts[1:] or parts))
    if kind == "CASE_EXPR":
        branches = (f"when {when} then {then}" for when, then in zip(parts[::2], parts[1::2], strict=False))
        return f"case {' '.join(branches)} else {parts[-1]} end"
    if kind == "OPERATOR_CAST":
        target = node["return_type"]["id"]
        if target in _TEXT_AND_NUMBERS:
            return f"try_cast({parts[0]} as {target.replace('DECIMAL', 'DOUBLE')})"
        return parts[0] if target == "LIST" else None
    if kind == "BOUND_FUNCTION" and function_name(node) == "list_value":
        return f"[{', '.join(parts)}]"
    if kind == "BOUND_FUNCTION" and parts:  # unlike `random()` or `now()`
        return f'try("{function_name(node)}"({", ".join(parts)}))'
    return None


def _literal(value: Node) -> str | None:
    kind, content = value["type"]["id"], value.get("value")
    if value["is_null"]:
        return "null"
    if kind == "VARCHAR":
        return "'" + str(content).replace("'", "''") + "'"
    if kind not in _TEXT_AND_NUMBERS or not isinstance(content, int | float):
        return None
    return f"({content}e-{value['type']['type_info']['scale']})" if kind == "DECIMAL" else f"({content})"
