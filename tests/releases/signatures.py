"""List the exported functions and classes of the installed Highway, with their arguments and public members.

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
from inspect import Parameter
from types import ModuleType

PACKAGES = ("", ".broker", ".config", ".errors", ".jetstream", ".metrics", ".mqtt", ".storage")
SPECIAL_METHODS = re.compile(r"__(a?enter|a?exit|a?iter|a?next|call|len|contains|[gs]etitem)__")
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
NAMED = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)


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


def call(name):
    bare = [
        one.replace(annotation=one.empty, default=one.empty if one.default is one.empty else ...)
        for one in parameters_of(name)
    ]
    prefix = "async " if inspect.iscoroutinefunction(pkgutil.resolve_name(name)) else ""
    return prefix + name + str(inspect.Signature(bare)).replace("=Ellipsis", "=...")


def members(name, kind):
    ours = [base for base in kind.__mro__ if is_ours(base)]
    names = {member for base in ours for member in vars(base)}
    if issubclass(kind, enum.Enum):
        yield from (f"{name}.{member}" for member in kind.__members__)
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
            yield call(f"{name}.{member}") if is_method else f"{name}.{member}"


def signatures():
    for name, value in exported():
        if is_ours(value) and inspect.isclass(value):
            yield from members(name, value)
        elif is_ours(value) and inspect.isfunction(value):
            yield call(name)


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
        if one.kind in POSITIONAL and now is not at_position:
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
    """Return whether the instances of a class have an attribute. `__init__` may set what was a property."""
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
    except (AttributeError, TypeError, ValueError) as error:
        return [str(error)]
    if inspect.iscoroutinefunction(pkgutil.resolve_name(name)) != bool(prefix):
        found.append("it is no longer async" if prefix else "it is async now")
    return found


if __name__ == "__main__":
    sys.stdout.write("\n".join(set(signatures())))
