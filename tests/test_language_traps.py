"""Uses of `lazy import` and `type` that Python accepts, but that silently do something else."""

import ast
import subprocess
import sys
from textwrap import dedent
from typing import Literal, TypeAliasType, get_args

from pydantic import BaseModel

from highway.config.schema import ConfigFile
from tests.harness.broker_process import ROOT


def run_at_import(node):
    """Yield the nodes that importing a module may evaluate.

    They include the annotations of fields, which `dataclass`, `NamedTuple` and pydantic read.
    """
    yield node
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            children = [*node.decorator_list, *node.args.defaults, *filter(None, node.args.kw_defaults)]
        case ast.TypeAlias() | ast.Lambda():
            children = []
        case _:
            children = ast.iter_child_nodes(node)
    for child in children:
        yield from run_at_import(child)


def lines_that_defeat_laziness(text):
    tree = ast.parse(text)
    imports = [node for node in tree.body if getattr(node, "is_lazy", False)]
    lazy = {alias.asname or alias.name.partition(".")[0] for node in imports for alias in node.names}
    read = [node for node in run_at_import(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)]
    return [node.lineno for node in read if node.id in lazy]


def test_no_module_uses_a_lazy_name_while_it_is_imported():
    texts = {path: path.read_text("utf-8") for path in (ROOT / "highway").rglob("*.py")}
    with_lazy = {path: text for path, text in texts.items() if "\nlazy " in text}
    assert with_lazy
    found = [f"{path}:{line}" for path, text in with_lazy.items() for line in lines_that_defeat_laziness(text)]
    assert found == [], "use the name only in functions; for the type of a field, put it behind a `type` alias"


def test_a_lazy_name_is_found_in_a_field_a_default_and_a_constant():
    example = """
        lazy from jwt import PyJWK
        lazy import ssl
        type Key = PyJWK | None
        @dataclass
        class Login:
            hidden: Key
            key: PyJWK | None  # !
            def check(self, key: PyJWK, version=ssl.TLSVersion.TLSv1_3) -> PyJWK:  # !
                return PyJWK(key)
        ERRORS = (ssl.SSLError,)  # !
    """
    bad = [number for number, line in enumerate(example.splitlines(), 1) if line.endswith("# !")]
    assert lines_that_defeat_laziness(dedent(example)) == bad


def test_highway_refuses_a_python_that_makes_all_imports_lazy():
    command = [sys.executable, "-X", "lazy_imports=all", "-c", "import highway; highway.__version__"]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert "ImportError: Highway needs normal imports: unset PYTHON_LAZY_IMPORTS" in ran.stderr


def aliases_in(annotation):
    """Return the names of the `type` aliases in an annotation, and in the fields of its models."""
    if isinstance(annotation, TypeAliasType):
        return {annotation.__name__}
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        parts = [field.annotation for field in annotation.model_fields.values()]
    else:
        parts = get_args(annotation)
    return set().union(*map(aliases_in, parts))


def test_no_key_of_the_configuration_has_a_type_alias():
    assert aliases_in(ConfigFile) == set(), "`get_args` and the JSON schema don't see through it; use an assignment"


def test_an_alias_is_found_in_a_nested_model():
    type Unit = Literal["s", "ms"]

    class Field(BaseModel):
        unit: Unit | None

    assert aliases_in(dict[str, list[Field]]) == {"Unit"}
