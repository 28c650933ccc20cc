"""Find out what SQL does with each column, from the syntax tree of DuckDB.

Names aren't resolved: a name stands for every column that has it, in any subquery. So a use may be found that the
statement doesn't make, and the worst result is a needless warning or refusal.
"""

import json
import re
from collections.abc import Sequence
from enum import Flag, auto
from functools import cache, reduce
from operator import or_
from typing import Any, TypeAlias

import duckdb

from .values import is_nan, to_number

Node: TypeAlias = dict[str, Any]

TABLE = "readings"


class Use(Flag):
    """What a statement does with a column."""

    NONE = 0
    READ = auto()  # counted, grouped or cast, which works with any type
    SHOWN = auto()
    TEXT = auto()  # compared with a word, or given to a function for text
    SORTED = auto()
    COMPUTED = auto()


# Functions that return one of their arguments, that take any type, and that would put text in the order of its letters.
_PASSING = re.compile(r"(first|last|any|nth|list)(_value)?|arbitrary|mode|lag|lead|if(null)?|nullif|array_agg|unnest")
_PASSING_FIRST = re.compile(r"arg_?(min|max).*|(min|max)_by")
_ANY_TYPE = re.compile(r"count|approx_count_distinct|typeof|hash|row|struct_pack")
_ORDERING = re.compile(r"(.*_)?(min|max|median|sort|quantile|percentile|greatest|least|histogram|grade)(_.*)?")
_EQUALITY = re.compile(r"COMPARE_(NOT_?)?(EQUAL|IN|DISTINCT_FROM)")
_WORD = re.compile(r'"((?:[^"]|"")+)"|(\w+)')
_QUERY_START = re.compile(rb"(select|from|with)\b", re.IGNORECASE)


class Uses:
    """The uses of columns in some statements. Raises duckdb.Error if they are invalid."""

    def __init__(self, connection: duckdb.DuckDBPyConnection, statements: str) -> None:
        self.spellings: dict[str, set[str]] = {}  # by name in lower case
        self.sees_all = False  # the table needs all its columns, as for `*`
        self._named: dict[str, Use] = {}
        self._unnamed: dict[str, Use] = {}  # by the pattern of the names; "" for all
        self._excluded: set[str] = set()
        self._subqueries: dict[str, Node] = {}  # of WITH, by name
        self._visited: set[tuple[str, Use]] = set()
        trees = [(one.query, _parsed(connection, one.query)) for one in connection.extract_statements(statements)]
        # The use of an alias is known only after its expression was visited.
        before = None
        while before != self._named:
            before, self._visited = dict(self._named), set()
            for text, tree in trees:
                if tree is None:
                    self._guess(text)
                else:
                    self._query(tree, Use.SHOWN)

    def of(self, name: str) -> Use:
        """Return what is done with a column."""
        named = self._named.get(name.lower(), Use.NONE)
        if name.lower() in self._excluded:
            return named
        return _union([named, *(use for pattern, use in self._unnamed.items() if _may_match(pattern, name))])

    def _note(self, name: str, use: Use) -> None:
        self.spellings.setdefault(name.lower(), set()).add(name)
        self._named[name.lower()] = self._use_of_name(name) | use

    def _use_of_name(self, name: str) -> Use:
        return self._named.get(name.lower(), Use.NONE)

    def _note_all(self, use: Use, pattern: str = "") -> None:
        self.sees_all = True
        self._unnamed[pattern] = self._unnamed.get(pattern, Use.NONE) | use

    def _guess(self, text: str) -> None:
        """Assume the most for a statement without a tree, such as PIVOT."""
        if TABLE in text.lower():
            self._note_all(Use.SHOWN)
            for quoted, word in _WORD.findall(text):
                self._note(quoted.replace('""', '"') or word, Use.COMPUTED)

    def _query(self, node: Node, use: Use, by_position: Sequence[Use] = ()) -> None:
        """Visit a query. `use` is that of all columns of its result, and `by_position` that of single ones."""
        self._subqueries |= {one["key"].lower(): one["value"] for one in node.get("cte_map", {}).get("map", ())}
        names = [item["alias"] or item.get("column_names", [""])[-1] for item in _select_list(node)]
        uses = [use | (by_position[index] if index < len(by_position) else Use.NONE) for index in range(len(names))]
        if any(item["class"] == "STAR" for item in _select_list(node)):
            uses = [one | _union(by_position) for one in uses]
        for modifier in node.get("modifiers", ()):
            if modifier["type"] == "DISTINCT_MODIFIER":
                uses = [one | Use.READ for one in uses]
            for order in modifier.get("orders", ()):
                for index in self._sorted_by(order["expression"], node):
                    uses[index] |= Use.SORTED
            self._visit([value for key, value in modifier.items() if key != "orders"], Use.READ, node)
        if node["type"] != "SELECT_NODE":  # such as UNION, whose first part names the columns
            uses = [one | Use.READ | self._use_of_name(name) for one, name in zip(uses, names, strict=True)]
            for part in _parts(node):
                self._query(part, use, uses)
            return
        for item, item_use in zip(node["select_list"], uses, strict=True):
            unused = Use.NONE if item["class"] == "STAR" else Use.READ
            self._visit(item, item_use | unused | self._use_of_name(item["alias"]), node)
        self._table(node["from_table"], Use.NONE, node)
        clauses = ("where_clause", "group_expressions", "having", "qualify")
        self._visit([node.get(clause) for clause in clauses], Use.READ, node)

    def _sorted_by(self, key: Node, query: Node) -> Sequence[int]:
        """Return the positions in the result that a key of ORDER BY means; visit any other key."""
        items = _select_list(query)
        number = to_number(key.get("literal", {}).get("text")) if key["class"] == "CONSTANT" else key.get("index")
        if key["class"] == "STAR" and not key.get("expr"):  # ORDER BY ALL
            return range(len(items))
        if isinstance(number, int):
            has_star = any(item["class"] == "STAR" for item in items)
            return [index for index in range(len(items)) if has_star or index == number - 1]
        name = [part.lower() for part in key.get("column_names", ())]
        aliased = [index for index, item in enumerate(items) if [item["alias"].lower()] == name]
        if not aliased:
            self._visit(key, Use.SORTED, query)
        return aliased

    def _table(self, table: Node, use: Use, query: Node, *, is_whole: bool = False) -> None:
        """Visit what follows FROM. `use` is that of all its columns; `is_whole` says that all must be there."""
        renamed = [self._use_of_name(name) for name in table.get("column_name_alias", ())]
        if (alias := table.get("alias") or table.get("table_name", "")).lower() in self.spellings:
            use |= self._use_of_name(alias)  # the name of a table stands for a whole row
        match table["type"]:
            case "BASE_TABLE":
                name = table["table_name"].lower()
                if name == TABLE and (use or renamed or is_whole):
                    self._note_all(use | _union(renamed))
                if name in self._subqueries and (name, use) not in self._visited:
                    self._visited.add((name, use))
                    common = self._subqueries[name]
                    renamed = renamed or [self._use_of_name(name) for name in common.get("aliases", ())]
                    self._query(common["query_node"], use, renamed)
            case "SUBQUERY":
                self._query(table["subquery"]["node"], use, renamed)
            case "JOIN":
                for name in table.get("using_columns", ()):
                    self._note(name, Use.READ)
                self._visit(table.get("condition"), Use.READ, query)
                joined = Use.READ if table["ref_type"] == "NATURAL" else Use.NONE
                for side in ("left", "right"):
                    self._table(table[side], use | joined, query, is_whole=is_whole)
            case "SHOW_REF":
                use = Use.COMPUTED if table["show_type"] == "SUMMARY" else Use.READ
                if table.get("query"):
                    self._query(table["query"], use)
                else:
                    self._note_all(use)
            case "PIVOT":
                self._table(table["source"], Use.SHOWN, query)
                self._visit([value for key, value in table.items() if key != "source"], Use.READ, {})
            case _:  # such as a function
                self._visit(list(table.values()), Use.SHOWN, {})
                for text in re.findall(r'"text": ("(?:[^"\\]|\\.)*")', json.dumps(table)):
                    self._guess(json.loads(text))

    def _visit(self, node: Any, use: Use, query: Node) -> None:
        """Visit the expressions in a part of a query. `use` is that of their values."""
        if isinstance(node, list):
            for item in node:
                self._visit(item, use, query)
        elif not isinstance(node, dict):
            return
        elif "class" in node:
            self._expression(node, use, query)
        elif "cte_map" in node:
            self._query(node, use)
        else:
            self._visit(list(node.values()), Use.SORTED if "null_order" in node else use, query)

    def _expression(self, node: Node, use: Use, query: Node) -> None:
        kind, parts = node["class"], list(node.values())
        if kind == "COLUMN_REF":
            *_, name = node["column_names"]
            self._note(name, use)
        elif kind in ("STAR", "POSITIONAL_REFERENCE"):
            self._excluded.update(str(name).lower() for name in node.get("exclude_list", ()))
            self._visit(node.get("replace_list"), use | Use.READ, query)
            if pattern := (node.get("expr") or {}).get("literal", {}).get("text"):  # COLUMNS('temp.*')
                self._note_all(use, pattern)
            elif "from_table" in query:
                self._table(query["from_table"], use, query, is_whole=True)
            else:
                self._note_all(use)
        elif kind in ("FUNCTION", "WINDOW"):
            for index, argument in enumerate(node.get("arguments", ())):
                self._visit(argument, _use_in_function(node["function_name"].lower(), index, use), query)
            self._visit([value for key, value in node.items() if key != "arguments"], Use.READ, query)
        elif node["type"].startswith("COMPARE_"):
            self._visit(parts, _use_in_comparison(node["type"], parts), query)
        elif node.get("subquery_type") == "ANY":
            self._visit(parts, _use_in_comparison(node["comparison_type"], parts), query)
        elif node.get("subquery_type") == "EXISTS":
            self._visit(parts, Use.NONE, query)
        else:
            is_passing = kind in ("CASE", "SUBQUERY", "COLLATE") or node["type"] == "OPERATOR_COALESCE"
            self._visit(parts, use if is_passing else Use.READ, query)


def _parsed(connection: duckdb.DuckDBPyConnection, statement: str) -> Node | None:
    """Return the tree of a query, also of one within COPY or CREATE; None if there is none."""
    for text in (statement, _query_within(statement)):
        ((tree,),) = connection.execute("select json_serialize_sql(?::varchar)", [text]).fetchall()
        for parsed in json.loads(tree).get("statements", ()):
            node: Node = parsed["node"]
            return node if _select_list(node) else None
    return None


def _query_within(statement: str) -> str:
    """Return the text from the first keyword of a query to the parenthesis that closes it."""
    data = statement.encode()
    start, depth = len(data), 0
    for position, kind in duckdb.tokenize(statement):
        if position < start and kind == duckdb.token_type.keyword and _QUERY_START.match(data, position):
            start = position
        elif position > start and kind == duckdb.token_type.operator:
            depth += {b"(": 1, b")": -1}.get(data[position : position + 1], 0)
            if depth < 0:
                return data[start:position].decode()
    return data[start:].decode()


def _parts(node: Node) -> list[Node]:
    return node.get("children") or [node[side] for side in ("left", "right") if side in node]


def _select_list(node: Node) -> list[Node]:
    return node.get("select_list") or next(map(_select_list, _parts(node)), [])


def _union(uses: Sequence[Use]) -> Use:
    return reduce(or_, uses, Use.NONE)


def _may_match(pattern: str, name: str) -> bool:
    try:
        return re.search(pattern, name) is not None
    except re.error:  # DuckDB has other regular expressions
        return True


def _use_in_function(name: str, index: int, use_of_result: Use) -> Use:
    if _PASSING.fullmatch(name) or (not index and _PASSING_FIRST.fullmatch(name)):
        return use_of_result
    if _ANY_TYPE.fullmatch(name):
        return Use.READ
    is_computed = _ORDERING.fullmatch(name) or _PASSING_FIRST.fullmatch(name) or name in _numeric_functions()
    return Use.COMPUTED if is_computed else Use.TEXT


def _use_in_comparison(kind: str, parts: list[Any]) -> Use:
    operands = [one for part in parts for one in (part if isinstance(part, list) else [part]) if isinstance(one, dict)]
    literals = [one["literal"] for one in operands if "literal" in one and one["literal"]["kind"] != "NULL_LITERAL"]
    texts = [literal["text"] for literal in literals if literal["kind"] == "STRING"]
    if any(to_number(text) is None and not is_nan(text) for text in texts):
        return Use.TEXT
    return Use.READ if _EQUALITY.fullmatch(kind) and len(texts) == len(literals) else Use.COMPUTED


@cache
def _numeric_functions() -> frozenset[str]:
    """Return the names of the functions and operators that take numbers, and no text."""
    with duckdb.connect(config={"threads": 1}) as connection:
        found = connection.execute(
            "select function_name from duckdb_functions() group by all "
            "having bool_or(parameter_types[1] in ('DOUBLE', 'BIGINT')) and not bool_or(parameter_types[1] = 'VARCHAR')"
        )
        return frozenset(name for (name,) in found.fetchall())
