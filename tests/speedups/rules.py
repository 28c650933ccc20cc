"""Find what mypyc compiles without an error, but into code that behaves differently.

A rule gets all modules, and yields the module, the node and the remedy for each place that breaks it. probes.py shows
why each rule is needed.
"""

import abc
import ast
import builtins
import dataclasses
import enum
import functools
import types
import typing
import weakref

from tests.speedups.source import FUNCTIONS, ancestors, enclosing, last_name, qualified_name, run_by

RULES = []

# These compile a generator expression into a loop that can end early, or they need all of its items anyway.
LAZY = {"any", "all", "next", "sum"}
EAGER = {"list", "tuple", "set", "frozenset", "dict", "bytes", "bytearray", "array", "Counter", "min", "max", "sorted"}
EAGER_METHODS = {"join", "extend", "update", "fromkeys", "union", "difference_update", "writelines"}
# mypyc looks for any other class of a field among the module's globals.
KNOWN_BUILTINS = (bool, int, float, complex, str, bytes, bytearray, memoryview, tuple, list, dict, set, frozenset)
KNOWN_BUILTINS += (range, slice, type)
# For a weak reference whose annotation is `object` or a protocol: the classes that it really holds.
WEAKLY_HELD = {
    ("highway.broker.logs.router", "object"): ["Permissions", "Publisher", "Router"],
    ("highway.storage.log.drainer", "Drained"): ["Log"],
}
# One function of each recursion whose depth no client and no file decides.
SHALLOW = {
    "AclRule._for_stored_claims",  # once more, with claims that aren't stored
    "CommitTime._read_both_clocks",  # three attempts
    "Inflight._forget_cursors",  # leaves no cursor to forget
    "Publisher.on_publish",  # again only after a wait
    "combine_options",  # once more, without the subscriptions that have No Local
    "Recipient._has_granted_filter",  # asks with `selects`, which doesn't lead here
    "Recipient._write_ready",  # resumes OUTBOX, and only ANSWER leads here
}


def rule(check):
    RULES.append(check)
    return check


def broken(check, sources):
    """Return a line for each place in `sources` that breaks the rule `check`."""
    places = {(str(source.path), node.lineno, remedy) for source, node, remedy in check(sources)}
    return [f"{path}:{line}: {remedy}" for path, line, remedy in sorted(places)]


def compiled_nodes(sources, *kinds):
    return [(source, node) for source in sources if source.is_compiled for node in source.nodes(*kinds)]


def compiled_classes(sources):
    return [(source, *pair) for source in sources if source.is_compiled for pair in source.classes()]


def native_classes(sources):
    """Leave out the classes that remain ordinary Python classes, although their methods are compiled."""
    for source, node, kind in compiled_classes(sources):
        has_other_decorator = not {*map(last_name, node.decorator_list)} <= {
            "dataclass",
            "final",
            "mypyc_attr",
            "trait",
        }
        is_special = issubclass(kind, (tuple, enum.Enum)) or typing.is_typeddict(kind) or is_protocol(kind)
        if not (has_other_decorator or is_special or mypyc_attribute(node, "native_class") is False):
            yield source, node, kind


def mypyc_attribute(node, name):
    calls = [decorator for decorator in node.decorator_list if last_name(decorator) == "mypyc_attr"]
    return next((word.value.value for call in calls for word in call.keywords if word.arg == name), None)


def is_protocol(kind):
    return getattr(kind, "_is_protocol", False)


# 1. Waiting


@rule
def no_waiting(sources):
    for source, function in compiled_nodes(sources, *FUNCTIONS):
        if isinstance(function, ast.AsyncFunctionDef) or types.coroutine in map(
            source.resolve, function.decorator_list
        ):
            yield source, function, "move this coroutine to an interpreted module"
        elif yields_in(function.body):
            for node in run_by(function.body):
                for inner in yields_in([node]) if isinstance(node, ast.Try | ast.TryStar | ast.With) else []:
                    yield source, inner, "yield outside of `try` and `with`, or in an interpreted module"
                if isinstance(node, ast.Attribute) and is_narrowed(source, node):
                    yield source, node, f"`{node.attr}` would have to keep its type across a `yield`; use a local copy"


def yields_in(statements):
    return [node for node in run_by(statements) if isinstance(node, ast.Yield | ast.YieldFrom)]


def is_narrowed(source, attribute):
    """Return whether mypy learns the type of an attribute here, which mypyc enforces at each later read."""
    match attribute.parent:
        case ast.Compare(comparators=[ast.Constant(value=None)]) | ast.Match():
            return True
        case ast.Call(func=ast.Name(id="isinstance" | "type" | "callable"), args=[first, *_]):
            return first is attribute
        case ast.Assign() if is_stored(attribute):
            return isinstance(annotation_of(source, attribute), ast.BinOp)
    is_tested = getattr(attribute.parent, "test", None) is attribute
    is_operand = isinstance(attribute.parent, ast.BoolOp | ast.UnaryOp)
    return (is_tested or is_operand) and isinstance(annotation_of(source, attribute), ast.BinOp)


# 2. Classes


@rule
def no_mixed_family(sources):
    interpreted = {source.name: source for source in sources if not source.is_compiled}
    for _, node, kind in native_classes(sources):
        for child in descendants(kind):
            if other := interpreted.get(child.__module__):
                place = next(found for found in other.nodes(ast.ClassDef) if found.name == child.__name__)
                if not mypyc_attribute(node, "allow_interpreted_subclasses"):
                    yield other, place, f"give {node.name} `mypyc_attr(allow_interpreted_subclasses=True)`"
                elif again := fields_of(node) & names_in(place):
                    yield other, place, f"compiled code ignores that this redefines {min(again)}; assign it instead"


def descendants(kind):
    return [found for child in kind.__subclasses__() for found in (child, *descendants(child))]


@rule
def no_isinstance_with_an_abc(sources):
    """A compiled class shares the caches of `ABCMeta` with its base. Only a compiled test for one class bypasses them."""
    kinds = [kind for _, _, kind in native_classes(sources) if isinstance(kind, abc.ABCMeta)]
    for source in sources:
        is_user = any(kind.__name__ in source.text for kind in kinds)
        for node in source.nodes(ast.Call, ast.MatchClass) if is_user else []:
            match node:
                case ast.Call(func=ast.Name(id="isinstance"), args=[_, ast.Name()]) if source.is_compiled:
                    continue
                case ast.Call(func=ast.Name(id="isinstance" | "issubclass"), args=[_, asked]) | ast.MatchClass(asked):
                    if any(source.resolve(part) is kind for part in ast.walk(asked) for kind in kinds):
                        yield (
                            source,
                            node,
                            "this gives wrong answers; remove `ABC` and protocols from the class's bases",
                        )


def names_in(node):
    """Return the names that the body of a class defines."""
    names = {statement.name for statement in node.body if isinstance(statement, FUNCTIONS)}
    for statement in node.body:
        targets = {*map(last_name, targets_of(statement))} if getattr(statement, "value", None) else set()
        names |= targets | {*(ast.literal_eval(statement.value) if "__slots__" in targets else ())}
    return names


def is_stored(node):
    return isinstance(getattr(node, "ctx", None), ast.Store)


def fields_of(node):
    declared = {last_name(statement.target) for statement in node.body if isinstance(statement, ast.AnnAssign)}
    stored = [target for target in ast.walk(node) if isinstance(target, ast.Attribute) and is_stored(target)]
    return declared | {target.attr for target in stored if last_name(target.value) == "self"}


@rule
def no_cached_property(sources):
    for source, node in compiled_nodes(sources, ast.ClassDef):
        for method in node.body:
            if functools.cached_property in map(source.resolve, getattr(method, "decorator_list", [])):
                yield source, method, "`cached_property` doesn't cache in a compiled class; keep the value in a field"


@rule
def no_class_variable_in_a_dataclass(sources):
    interpreted = {source.name for source in sources if not source.is_compiled}
    for source, node, kind in compiled_classes(sources):
        for statement in node.body if dataclasses.is_dataclass(kind) else []:
            if not isinstance(statement, ast.AnnAssign) or last_name(statement.annotation) != "ClassVar":
                continue
            # mypyc keeps the word `ClassVar` only around a class that it doesn't know.
            held = source.resolve(getattr(statement.annotation, "slice", None))
            if getattr(held, "__module__", None) not in interpreted:
                yield source, statement, "a `ClassVar` of a dataclass becomes a field; use a constant or a property"


@rule
def no_field_of_the_type_object(sources):
    for source, node, kind in compiled_classes(sources):
        for statement in node.body if dataclasses.is_dataclass(kind) or issubclass(kind, tuple) else []:
            annotation = getattr(statement, "annotation", None)
            held = source.resolve(annotation.value if isinstance(annotation, ast.Subscript) else annotation)
            if isinstance(held, type) and held is vars(builtins).get(held.__name__) and held not in KNOWN_BUILTINS:
                yield source, statement, f"a field of the type `{held.__name__}` fails at import; write `Any`"


@rule
def no_enum_with_a_constructor(sources):
    for source, node, kind in compiled_classes(sources):
        if issubclass(kind, enum.Enum) and names_in(node) & {"__init__", "__new__"}:
            yield source, node, "an enum with a constructor fails at import; move it to an interpreted module"


@rule
def no_length_without_truth(sources):
    for source, node, kind in compiled_classes(sources):
        is_exempt = issubclass(kind, tuple | dict | str) or is_protocol(kind)
        if hasattr(kind, "__len__") and not hasattr(kind, "__bool__") and not is_exempt:
            yield source, node, f"an empty `{node.name} | None` counts as true; define `__bool__` beside `__len__`"


@rule
def no_weak_reference(sources):
    natives = list(native_classes(sources))
    able = {kind for _, node, kind in natives if mypyc_attribute(node, "weakrefs")}
    natives = [(source, node, kind) for source, node, kind in natives if able.isdisjoint(kind.__mro__)]
    remedy = "{} can't be weakly referenced; give its topmost compiled class `mypyc_attr(weakrefs=True)`"
    for source, node, _ in natives:
        words = [getattr(part, "value", None) for part in run_by(node.body) if isinstance(part, ast.Constant)]
        words += [word.arg for decorator in node.decorator_list for word in getattr(decorator, "keywords", [])]
        if "__weakref__" in words or "weakref_slot" in words:
            yield source, node, remedy.format(node.name)
    for source in sources:
        for node, annotation in weak_references(source) if "weakref" in source.text else []:
            names = classes_in(source, annotation)
            if names is None:
                yield source, node, "annotate what this refers to weakly, or list it in WEAKLY_HELD of rules.py"
                continue
            for _, _, kind in natives:
                if names & {base.__name__ for base in kind.__mro__}:
                    yield source, node, remedy.format(kind.__name__)


def weak_references(source):
    """Yield each use of `weakref`, with the annotation of what it refers to, or None."""
    containers = {weakref.WeakSet: 0, weakref.WeakKeyDictionary: 0, weakref.WeakValueDictionary: -1, weakref.ref: 0}
    for node in source.nodes(ast.Subscript, ast.Call):
        used = source.resolve(node.value if isinstance(node, ast.Subscript) else node.func)
        if not any(used is kind for kind in (*containers, weakref.proxy, weakref.finalize, weakref.WeakMethod)):
            continue
        if isinstance(node, ast.Subscript):
            yield node, getattr(node.slice, "elts", [node.slice])[containers.get(used, 0)]
        elif used is weakref.WeakMethod:
            yield node, annotation_of(source, getattr(node.args[0], "value", None))
        elif used is weakref.ref or used not in containers:
            yield node, annotation_of(source, node.args[0])
        elif not any(has_parameters(annotation_of(source, target)) for target in targets_of(node.parent)):
            yield node, None


def has_parameters(annotation):
    return annotation is not None and any(isinstance(part, ast.Subscript) for part in ast.walk(annotation))


def targets_of(statement):
    return [statement.target] if isinstance(statement, ast.AnnAssign) else getattr(statement, "targets", [])


def classes_in(source, annotation):
    """Return the names of the classes that an annotation allows, or None if it doesn't tell."""
    if annotation is None:
        return None
    if isinstance(annotation, ast.BinOp):
        sides = [classes_in(source, side) for side in (annotation.left, annotation.right)]
        return None if None in sides else set.union(*sides)
    name = last_name(annotation)
    if listed := WEAKLY_HELD.get((source.name, name)):
        return set(listed)
    return None if name in ("object", "Any") or is_protocol(source.resolve(annotation)) else {name}


def annotation_of(source, node):
    """Return the annotation of a variable or an attribute, as far as its own module tells."""
    if isinstance(node, ast.Attribute):
        statements = source.nodes(ast.AnnAssign)
        return next((found.annotation for found in statements if last_name(found.target) == node.attr), None)
    if not isinstance(node, ast.Name):
        return None
    if node.id == "self":
        return ast.Name(enclosing(node, ast.ClassDef).name)
    for part in ast.walk(enclosing(node, *FUNCTIONS, ast.Module)):
        if isinstance(part, ast.arg) and part.arg == node.id:
            return part.annotation
        if isinstance(part, ast.AnnAssign) and getattr(part.target, "id", None) == node.id:
            return part.annotation
        match part:
            case ast.Assign(targets=[ast.Name(id=node.id)], value=ast.Call(func=made)):
                if isinstance(source.resolve(made), type):
                    return made
    return None


# 3. Expressions


@rule
def no_generator_expression(sources):
    for source, node in compiled_nodes(sources, ast.GeneratorExp):
        match node.parent:
            case ast.Call(func=ast.Name(id=name)) if name in LAZY and node.parent.args[0] is node:
                continue
            case ast.Call(func=ast.Name(id=name)) if name in EAGER:
                continue
            case ast.Call(func=ast.Attribute(attr=name)) if name in EAGER_METHODS:
                continue
            case ast.Starred() | ast.Assign(targets=[ast.Tuple()]):
                continue
        yield source, node, "this generator expression becomes a list; write a list, or a generator function"


@rule
def no_closure_over_a_function(sources):
    for source, function in compiled_nodes(sources, *FUNCTIONS):
        closures = [node for node in run_by(function.body) if isinstance(node, (*FUNCTIONS, ast.Lambda))]
        names = {getattr(closure, "name", None) for closure in closures}
        for node in [part for closure in closures for part in ast.walk(closure)]:
            if isinstance(node, ast.Name) and node.id in names:
                yield source, node, f"each call leaves a reference cycle; make `{node.id}` a method, and use `partial`"


@rule
def no_final_tuple_of_floats(sources):
    for source, statement in compiled_nodes(sources, ast.AnnAssign):
        is_final_tuple = last_name(statement.annotation) == "Final" and isinstance(statement.value, ast.Tuple)
        has_fixed_length = not ast.unparse(statement.annotation).endswith("...]]")
        if is_final_tuple and has_fixed_length and has_only_floats(source.resolve(statement.target)):
            yield source, statement, "reading this raises NameError; declare it as `Final[tuple[float, ...]]`"


def has_only_floats(value):
    return all(map(has_only_floats, value)) if value and isinstance(value, tuple) else isinstance(value, float)


@rule
def no_cast_of_none(sources):
    for source, call in compiled_nodes(sources, ast.Call):
        match call.args:
            case [_, ast.Constant(value=None)] if source.resolve(call.func) is typing.cast:
                yield source, call, "types are enforced despite `cast`; allow None in the type, or pass a real value"


@rule
def no_identity_of_values(sources):
    for source, test in compiled_nodes(sources, ast.Compare):
        sides = [test.left, *test.comparators]
        if not isinstance(test.ops[0], ast.Is | ast.IsNot) or any(isinstance(side, ast.Constant) for side in sides):
            continue
        if any(is_unboxed(source, annotation_of(source, side)) for side in sides):
            yield source, test, "numbers and tuples of a fixed length are copied, so `is` fails; compare with `==`"


def is_unboxed(source, annotation):
    match annotation:
        case ast.BinOp(left=left, right=right):
            return is_unboxed(source, left) or is_unboxed(source, right)
        case ast.Name(id="int" | "float"):
            return True
        case ast.Subscript(value=ast.Name(id="tuple")):
            return not ast.unparse(annotation).endswith("...]")
    alias = source.resolve(annotation)
    return typing.get_origin(alias) is tuple and ... not in typing.get_args(alias)


@rule
def no_view_of_the_interpreter(sources):
    for source, node in compiled_nodes(sources, ast.Name, ast.Attribute):
        name = last_name(node)
        if name in ("__file__", "__dict__", "_getframe") or (name in ("locals", "vars") and isinstance(node, ast.Name)):
            yield source, node, f"`{name}` differs in compiled code; do this in an interpreted module"


@rule
def no_lazy_import(sources):
    for source, node in compiled_nodes(sources, ast.Import, ast.ImportFrom):
        if node.is_lazy:
            yield source, node, "compiled code imports at once; use the name in an interpreted module"


@rule
def no_recursion(sources):
    for source in sources:
        functions = source.nodes(*FUNCTIONS) if source.is_compiled else []
        functions = [function for function in functions if qualified_name(function) not in SHALLOW]
        callees = {function: callees_of(function, functions) for function in functions}
        for function in functions:
            reached = list(callees[function])
            for callee in reached:
                reached.extend(callees[callee].difference(reached))
            if function in reached:
                yield (
                    source,
                    function,
                    "deep recursion crashes the process; use a loop, or list it in SHALLOW of rules.py",
                )


def callees_of(function, functions):
    """Return which of `functions` this one calls by their plain name, or as a method of `self`."""
    called = set()
    for call in run_by(function.body):
        match call:
            case ast.Call(func=ast.Name(id=name)):
                scopes = [scope for scope in ancestors(call) if not isinstance(scope, ast.ClassDef)]
            case ast.Call(func=ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name)):
                scopes = [enclosing(call, ast.ClassDef)]
            case _:
                continue
        called |= {other for other in functions if other.name == name and other.parent in scopes}
    return called
