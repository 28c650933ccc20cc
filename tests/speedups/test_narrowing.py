"""Compiled code doesn't rely on what it knew about an attribute before a wait.

After `if self.login is not None`, mypy assumes that the attribute keeps its type, whatever runs meanwhile. mypyc enforces
that, so the next read raises TypeError if another task has set it to None. Even `if self.login is None` does.
"""

import ast
import os
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import pytest

from tests.speedups.source import ROOT, Source, ancestors, compiled_sources, enclosing, waits_in

pytestmark = pytest.mark.slow

EXAMPLE = """
from typing import Any
class Client:
    login: str | None
    name: str
    async def late(self, event: Any) -> None:
        if self.login is not None:
            print(self.login, self.name)
            await event
            print(self.name)
            print(self.login)  # !
    async def in_a_loop(self, event: Any) -> None:
        self.login = "a"
        while event:
            print(self.login)  # !
            await event
    async def in_another_branch(self, event: Any) -> None:
        if self.login is None:
            await event
            return
        print(self.login)
    async def asks_again(self, event: Any) -> None:
        login = self.login
        if login is not None:
            await event
            if self.login is not None:
                print(self.login, login)
"""


def narrowed_reads(paths):
    """Return the module's name, the line and the column of each attribute that mypy gives fewer types than it has."""
    from mypy import build, nodes, options, types
    from mypy.server.subexpr import get_subexpressions

    def count(kind):
        return len(types.flatten_nested_unions([kind]))

    settings = options.Options()
    settings.export_types = settings.preserve_asts = settings.ignore_missing_imports = True
    settings.incremental, settings.cache_dir, settings.python_executable = False, os.devnull, None
    settings.mypy_path = [str(ROOT)]
    settings.per_module_options["highway.embedding"] = {"follow_imports": "skip"}  # it imports the whole server
    result = build.build([build.BuildSource(path, name) for name, path in paths.items()], settings)
    found = set()
    for name in paths:
        for read in get_subexpressions(result.files[name]):
            if not isinstance(read, nodes.MemberExpr) or read not in result.types:
                continue
            owner = types.get_proper_type(result.types.get(read.expr))
            symbol = owner.type.get(read.name) if isinstance(owner, types.Instance) else None
            declared = symbol.type if symbol else None
            if isinstance(declared, types.CallableType):  # a property
                declared = declared.ret_type
            if declared is not None and count(result.types[read]) < count(declared):
                found.add((name, read.line, read.end_column))
    return found


def stale_reads(sources):
    """Yield the place of each narrowed read that a wait separates from the test or assignment that has narrowed it."""
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:  # mypy takes much memory, and changes the collector
        narrowed = pool.submit(narrowed_reads, {source.name: str(source.path) for source in sources}).result()
    for source in sources:
        attributes = sorted(source.nodes(ast.Attribute), key=position)
        narrowed_at = {}
        for node in attributes:
            function = enclosing(node, ast.FunctionDef, ast.AsyncFunctionDef)
            key = function, ast.unparse(node)
            if isinstance(node.ctx, ast.Store) or (source.name, node.lineno, node.end_col_offset) not in narrowed:
                narrowed_at[key] = position(node.parent if isinstance(node.ctx, ast.Store) else node)
            elif function and (start := narrowed_at.get(key)):
                loops = [outer for outer in ancestors(node) if isinstance(outer, ast.For | ast.While)]
                later_loops = [loop for loop in loops if (loop.lineno, loop.col_offset) > start]
                end = max(map(position, (node, *later_loops)))  # a wait in one round precedes the read of the next
                waits = [wait for wait in waits_in(function.body) if start < position(wait) <= end]
                if any(may_reach(wait, node) for wait in waits):
                    yield f"{source.path}:{node.lineno}"


def may_reach(wait, read):
    """Return False if the wait is in a branch that leaves the function, and the read is outside of it."""
    branch = enclosing(wait, ast.If)
    if branch is None or position(wait) > position(branch.body[-1]) or position(read) <= position(branch.body[-1]):
        return True
    return not isinstance(branch.body[-1], ast.Return | ast.Raise)


def position(node):
    return node.end_lineno, node.end_col_offset


def test_no_compiled_module_reads_a_narrowed_attribute_after_a_wait():
    remedy = "this raises TypeError if the attribute has changed during the wait; test a local copy of it instead"
    if places := [f"{place}: {remedy}" for place in stale_reads(compiled_sources())]:
        pytest.fail("\n".join(places), pytrace=False)


def test_the_check_finds_exactly_the_bad_lines_of_an_example(tmp_path):
    example = Source("example", tmp_path / "example.py", is_compiled=True)
    example.path.write_text(EXAMPLE)
    bad = [f"{example.path}:{number}" for number, line in enumerate(EXAMPLE.splitlines(), 1) if line.endswith("# !")]
    assert [*stale_reads([example])] == bad
