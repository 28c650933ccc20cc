"""Highway's modules as syntax trees, beside what importing them defines."""

import ast
import builtins
import pkgutil
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property
from importlib import import_module
from importlib.util import resolve_name
from pathlib import Path

import highway
from highway import speedups

ROOT = Path(highway.__file__).parents[1]
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


@dataclass
class Source:
    name: str
    path: Path
    is_compiled: bool

    @cached_property
    def text(self):
        return self.path.read_text("utf-8")

    @cached_property
    def tree(self):
        """Each node has a `parent`, which is None for the module."""
        tree = ast.parse(self.text)
        tree.parent = None
        for node in ast.walk(tree):
            for child in ast.iter_child_nodes(node):
                child.parent = node
        return tree

    def nodes(self, *kinds):
        return [node for node in ast.walk(self.tree) if isinstance(node, kinds)]

    def classes(self):
        """Return the node and the imported class of each class of the module."""
        defined = vars(import_module(self.name))
        return [(node, defined[node.name]) for node in self.nodes(ast.ClassDef) if node.name in defined]

    def imported_by(self, statement):
        """Return the module of Highway that `from ... import` reads, or None for another library."""
        package = self.name if self.path.name == "__init__.py" else self.name.rpartition(".")[0]
        name = resolve_name("." * statement.level + (statement.module or ""), package)
        return source_of(name) if name.partition(".")[0] == "highway" else None

    def resolve(self, node):
        """Return what a name, with or without dots, means in the module. Return None if it isn't global there."""
        if isinstance(node, ast.Attribute):
            return getattr(self.resolve(node.value), node.attr, None)
        if isinstance(node, ast.Name):
            return getattr(import_module(self.name), node.id, getattr(builtins, node.id, None))
        return None


@cache
def source_of(name):
    path = ROOT.joinpath(*name.split("."))
    return Source(name, path / "__init__.py" if path.is_dir() else path.with_suffix(".py"), name in speedups.COMPILED)


def compiled_sources():
    return [source_of(name) for name in sorted(speedups.COMPILED)]


def all_sources():
    """Import every module that the installed extras allow, so that each class knows its subclasses."""
    found = []
    for module in pkgutil.walk_packages(highway.__path__, "highway."):
        if module.name == "highway.speedups.translation":  # a script of the build, whose setuptools may warn
            continue
        with suppress(ImportError):
            import_module(module.name)
            found.append(source_of(module.name))
    return found


def ancestors(node):
    while node := node.parent:
        yield node


def enclosing(node, *kinds):
    return next((outer for outer in ancestors(node) if isinstance(outer, kinds)), None)


def qualified_name(node):
    """Return the name of the function or class that is or contains `node`, such as "Client.close"."""
    scopes = [outer for outer in (node, *ancestors(node)) if isinstance(outer, (*FUNCTIONS, ast.ClassDef))]
    return ".".join(scope.name for scope in reversed(scopes))


def run_by(statements):
    """Yield the nodes that `statements` execute, which leaves out the bodies of the functions that they define."""
    for node in statements:
        yield node
        if not isinstance(node, (*FUNCTIONS, ast.Lambda)):
            yield from run_by(ast.iter_child_nodes(node))


def last_name(node):
    """Return "c" for `c`, `a.b.c`, `c(x)` and `c[x]`, and "" for anything without a name."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
        case ast.Call(func=inner) | ast.Subscript(value=inner):
            return last_name(inner)
    return ""
