"""List the exported functions and classes of the installed Highway, with their arguments and public members.

The listing includes the types that their annotations name, because a program passes or receives such objects.
Each line is a name, or a name with arguments in Python's notation: `highway.Broker(config=..., *, data_dir=...)`.
This file also runs with the Python of an earlier release, so it imports nothing from the tests.
"""

import dataclasses
import enum
import importlib
import inspect
import pkgutil
import re
import sys
import typing
from inspect import Parameter
from types import ModuleType

PACKAGES = ("", ".broker", ".config", ".errors", ".jetstream", ".metrics", ".mqtt", ".storage")
SPECIAL_METHODS = re.compile(r"__(a?enter|a?exit|a?iter|a?next|call|len|contains|[gs]etitem)__")
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
NAMED = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
# Arguments that have two released names. The earlier name is a keyword for the position that has the later name.
LATER_NAMES = {"rights": "permissions"}


def exported():
    """Yield the dotted name and the value of everything that a package exports."""
    for package in PACKAGES:
        module = importlib.import_module(f"highway{package}")
        for name in getattr(module, "__all__", [name for name in vars(module) if not name.startswith("_")]):
            if not isinstance(value := getattr(module, name), ModuleType):
                yield f"{module.__name__}.{name}", value


def is_ours(value):
    return getattr(value, "__module__", "").partition(".")[0] == "highway"


def parameters_of(name):
    """Return the parameters that a caller of this function, class or method can give."""
    path, _, last = name.rpartition(".")
    owner = pkgutil.resolve_name(path)
    value = getattr(owner, last)
    found = list(inspect.signature(value).parameters.values())
    has_self = inspect.isclass(owner) and inspect.isfunction(inspect.getattr_static(owner, last))
    return found[1:] if has_self else found


def call(name, *, by_position=False):
    bare = [
        one.replace(annotation=one.empty, default=one.empty if one.default is one.empty else ...)
        for one in parameters_of(name)
    ]
    if by_position:
        bare = [one.replace(kind=one.POSITIONAL_ONLY) if one.kind in POSITIONAL else one for one in bare]
    prefix = "async " if inspect.iscoroutinefunction(pkgutil.resolve_name(name)) else ""
    return prefix + name + str(inspect.Signature(bare)).replace("=Ellipsis", "=...")


def members(name, kind, *, is_inner=False):
    """Yield the lines of a class. Of an inner class, the constructor and the names of positional arguments may change."""
    ours = [base for base in kind.__mro__ if is_ours(base)]
    names = {member for base in ours for member in vars(base)}
    if issubclass(kind, enum.Enum):
        yield from (f"{name}.{member}" for member in kind.__members__)
    elif is_inner:
        yield name
    elif names & {"__init__", "__new__"} and not getattr(kind, "_is_protocol", False):
        yield call(name)
    if dataclasses.is_dataclass(kind):
        names |= {field.name for field in dataclasses.fields(kind)}
    elif getattr(kind, "_is_protocol", False):
        names |= {member for base in ours for member in inspect.get_annotations(base)}
    elif not issubclass(kind, tuple):  # the slots of an ordinary class are its inner state
        names -= {slot for base in ours for slot in vars(base).get("__slots__", ())}
    for member in names:
        if not member.startswith("_") or SPECIAL_METHODS.fullmatch(member):
            value = inspect.getattr_static(kind, member, None)
            is_method = inspect.isfunction(value) or isinstance(value, classmethod | staticmethod)
            yield call(f"{name}.{member}", by_position=is_inner) if is_method else f"{name}.{member}"


def types_in(annotation, scope):
    """Yield Highway's public classes in an annotation. One that is text is looked up in `scope`, word by word."""
    annotation = getattr(annotation, "__forward_arg__", annotation)
    if isinstance(annotation, str):
        for word in re.findall(r"\w+", annotation):
            yield from types_in(scope.get(word), {})
    elif inspect.isclass(annotation) and is_ours(annotation) and not annotation.__name__.startswith("_"):
        yield annotation
    else:
        for part in annotation if isinstance(annotation, list) else typing.get_args(annotation):
            yield from types_in(part, scope)


def types_of(value):
    """Yield the classes in the annotations of a function, or of a class's constructor and public members."""
    for owner in filter(is_ours, getattr(value, "__mro__", [value])):
        for name, annotation in inspect.get_annotations(owner).items():
            if not name.startswith("_"):
                yield from types_in(annotation, vars(sys.modules[owner.__module__]))
        for name, member in vars(owner).items():
            function = getattr(member, "fget", getattr(member, "__func__", member))
            if inspect.isfunction(function) and (name == "__init__" or not name.startswith("_")):
                yield from types_of(function)


def is_made_by_callers(kind):
    """Return whether a class is plain data or an interface. Any other unexported class is an inner one."""
    return dataclasses.is_dataclass(kind) or issubclass(kind, tuple | enum.Enum) or getattr(kind, "_is_protocol", False)


def signatures():
    listed = set()
    for name, value in exported():
        if is_ours(value) and (inspect.isclass(value) or inspect.isfunction(value)):
            listed.add(value)
            yield from members(name, value) if inspect.isclass(value) else [call(name)]
    for kind in {kind for value in listed for kind in types_of(value)} - listed:
        yield from members(f"{kind.__module__}.{kind.__qualname__}", kind, is_inner=not is_made_by_callers(kind))


def differences(old, new):
    """Yield each reason why a call that fits the parameters `old` may not fit `new`."""
    by_name = {one.name: one for one in new if one.kind in NAMED}
    by_position = [one for one in new if one.kind in POSITIONAL]
    given = set()
    for position, one in enumerate(old):
        if one.kind not in POSITIONAL + NAMED:
            if one.kind not in {other.kind for other in new}:
                yield f"{one} is missing"
            elif one.kind == one.VAR_POSITIONAL and len(by_position) > position:
                yield f"{by_position[position].name} takes a value of {one}"
            continue
        at_position = by_position[position] if position < len(by_position) else None
        now = by_name.get(one.name) if one.kind in NAMED else at_position
        if now is None:
            yield f"{one.name} is missing"
            continue
        given.add(now.name)
        if one.kind in POSITIONAL and at_position not in (now, by_name.get(LATER_NAMES.get(one.name), now)):
            yield f"{one.name} is not argument {position + 1}"
        if one.default is not one.empty and now.default is now.empty:
            yield f"{one.name} has no default"
    for one in new:
        if one.kind in POSITIONAL + NAMED and one.default is one.empty and one.name not in given:
            yield f"{one.name} is new and has no default"


def parse(arguments):
    """Return the parameters of a text such as `(a, *, b=...)`."""
    return list(inspect.signature(eval(f"lambda {arguments[1:-1]}: None")).parameters.values())


def has_attribute(kind, name):
    """Return whether a module or the instances of a class have an attribute. `__init__` may set what was a property."""
    if isinstance(kind, ModuleType):
        return hasattr(kind, name)
    for base in kind.__mro__:
        code = getattr(base.__init__, "__code__", None)
        if name in {*vars(base), *inspect.get_annotations(base), *getattr(code, "co_names", ())}:
            return True
    return False


def problems(line):
    """Return each reason why a program that relies on this line of a listing may fail today."""
    prefix, name, arguments = re.fullmatch(r"(async )?([\w.]+)(\(.*\))?", line).groups()
    try:
        if arguments is None:
            path, _, last = name.rpartition(".")
            return [] if has_attribute(pkgutil.resolve_name(path), last) else ["it is missing"]
        found = list(differences(parse(arguments), parameters_of(name)))
    except (AttributeError, ImportError, TypeError, ValueError) as error:
        return [str(error)]
    if inspect.iscoroutinefunction(pkgutil.resolve_name(name)) != bool(prefix):
        found.append("it is no longer async" if prefix else "it is async now")
    return found


if __name__ == "__main__":
    sys.stdout.write("\n".join(set(signatures())))
