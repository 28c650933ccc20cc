"""A small program for each rule of highway/speedups/README.md, which shows what mypyc does to it.

mypyc compiles the text up to "# interpreted". The rest is a second module, which imports all names of the first, and in which
the expressions are evaluated. An outcome is a `repr`, the class of an exception, or "crash".
"""

from dataclasses import dataclass, field

# Change this only after `pytest tests/speedups/test_probes.py` has passed with the new version.
PROBED_WITH = "mypy[mypyc]==2.5.0"


@dataclass
class Probe:
    text: str
    # Why the rule is needed: each expression has one outcome when interpreted, and another when compiled.
    faults: dict[str, tuple[str, str]]
    # What the rule allows: each expression has this outcome both ways.
    allowed: dict[str, str] = field(default_factory=dict)


# The interpreted module `support`.
SUPPORT = """
    import gc, weakref
    from abc import ABC, abstractmethod
    class Empty:
        __slots__ = ()
        @abstractmethod
        def name(self) -> str: ...
        def greet(self) -> str:
            return "I am " + self.name()
    class Plain:
        def __init__(self, held: object) -> None:
            self.held = held
    class Abstract(ABC):
        __slots__ = ()
    def is_freed(function):
        "Return whether the argument of a call is freed without a garbage collection."
        gc.disable()
        reference = weakref.ref(held := Plain(None))
        function(held)
        del held
        return reference() is None
    def started(steps):
        steps.send(None)
        return steps
"""

PROBES = {
    "no_waiting": Probe(
        """
        import types
        from collections.abc import Generator, Iterator
        from typing import Any
        async def await_in_except(event: Any) -> None:
            try:
                raise KeyError
            except KeyError:
                await event
        async def await_in_try(event: Any, file: Any) -> None:
            try:
                await event
            finally:
                file.close()
        def yield_in_except() -> Iterator[None]:
            try:
                raise KeyError
            except KeyError:
                yield
        def yield_in_with(file: Any) -> Iterator[None]:
            with file:
                yield
        @types.coroutine
        def pause() -> Generator[None]:
            yield
        class Box:
            size: int | None = 1
            def tested(self) -> Iterator[object]:
                if self.size is not None:
                    yield 0
                    yield self.size
            def assigned(self) -> Iterator[object]:
                self.size = 2
                yield 0
                yield self.size
            def copied(self) -> Iterator[object]:
                size = self.size
                if size is not None:
                    yield 0
                    yield size, self.size
        # interpreted
        import io, sys
        from support import started
        class Event:
            def __await__(self):
                yield
        def seen_by_others(steps):
            started(steps)
            return sys.exception()
        def cleans_up(start):
            started(start(file := io.BytesIO()))
            return file.closed
        def emptied(method):
            steps = started(method(box := Box()))
            box.size = None
            return next(steps)
        async def wait_for(awaitable):
            await awaitable
        """,
        faults={
            "seen_by_others(await_in_except(Event()))": ("None", "KeyError()"),
            "seen_by_others(yield_in_except())": ("None", "KeyError()"),
            "cleans_up(lambda file: await_in_try(Event(), file))": ("True", "False"),
            "cleans_up(yield_in_with)": ("True", "False"),
            "emptied(Box.tested)": ("None", "TypeError"),
            "emptied(Box.assigned)": ("None", "TypeError"),
            "wait_for(pause()).send(None)": ("None", "TypeError"),
        },
        allowed={"emptied(Box.copied)": "(1, None)"},
    ),
    "no_recursion": Probe(
        """
        def depth(items: list[object]) -> int:
            inner = items[0]
            return 1 + depth(inner) if isinstance(inner, list) else 0
        # interpreted
        endless = []
        endless.append(endless)
        """,
        faults={"depth(endless)": ("RecursionError", "crash")},
    ),
    "no_mixed_family": Probe(
        """
        from mypy_extensions import mypyc_attr
        from support import Empty, Plain
        class Closed:
            pass
        @mypyc_attr(allow_interpreted_subclasses=True)
        class Reader(Empty):
            __slots__ = ("held",)
            def __init__(self, held: object) -> None:
                self.held = held
            def name(self) -> str:
                return "reader"
            def describe(self) -> str:
                return f"{self.greet()} {self.held}"
        @mypyc_attr(allow_interpreted_subclasses=True)
        class Member(Reader):
            __slots__ = ()
            def name(self) -> str:
                return "member"
        @mypyc_attr(allow_interpreted_subclasses=True)
        class Line[T]:
            __slots__ = ("held",)
            def __init__(self, held: T) -> None:
                self.held = held
            def name(self) -> str:
                return "line"
            def describe(self) -> str:
                return f"{self.name()} {self.held}"
        class Heir(Plain):
            size = 1
        class Both(Plain, Empty):
            def __init__(self, held: object) -> None:
                super().__init__(held)
                self.size = 2
            def name(self) -> str:
                return "both"
        def heirs() -> object:
            return Heir(0).held, Heir(0).size, Both(0).held, Both(0).size, Both(0).greet()
        # interpreted
        from support import is_freed
        class Child(Closed): pass
        class Redefining(Member):
            held = property(lambda self: 2, lambda self, held: None)
            def __init__(self):
                Member.__init__(self, 1)
        class Remote(Member):
            __slots__ = ("more",)
            def __init__(self, held):
                super().__init__(held)
                self.more = held
            def name(self): return "remote"
        class Numbers(Line[int]):
            __slots__ = ()
            def name(self): return "numbers"
        class Typed[T](Line[T]): pass
        """,
        faults={
            "isinstance(Child(), Closed)": ("True", "TypeError"),
            "Redefining().describe()": ("'I am member 2'", "'I am member 1'"),
        },
        allowed={
            "Reader(1).describe(), Member(2).describe()": "('I am reader 1', 'I am member 2')",
            "Remote(3).describe(), Remote(3).more": "('I am remote 3', 3)",
            "[isinstance(Member(1), kind) for kind in (Empty, Reader, Remote)]": "[True, True, False]",
            "Numbers(1).describe(), Typed[int](2).describe()": "('numbers 1', 'line 2')",
            "all(map(is_freed, (Reader, Member, Remote, Line, Numbers, Typed, Heir, Both)))": "True",
            "heirs()": "(0, 1, 0, 2, 'I am both')",
        },
    ),
    "no_isinstance_with_an_abc": Probe(
        """
        from abc import ABC
        from support import Abstract
        class Reader(Abstract):
            pass
        class Consumer(ABC):
            pass
        class Recipient(Consumer):
            pass
        def is_reader(thing: object) -> bool:
            return isinstance(thing, Reader)
        # interpreted
        class Group(Abstract): pass
        """,
        faults={
            "isinstance(Group(), Abstract), isinstance(Group(), Reader)": ("(True, False)", "(True, True)"),
            "isinstance(Group(), Reader), isinstance(Group(), Abstract)": ("(False, True)", "(False, False)"),
            "isinstance(1, ABC), issubclass(Consumer, ABC), issubclass(Consumer, Recipient)": (
                "(False, True, False)",
                "(False, True, True)",
            ),
        },
        allowed={"isinstance(Group(), Abstract), is_reader(Group()), is_reader(Reader())": "(True, False, True)"},
    ),
    "no_weak_reference": Probe(
        """
        from dataclasses import dataclass
        from mypy_extensions import mypyc_attr
        class Plain:
            __slots__ = ("__weakref__",)
        @mypyc_attr(weakrefs=True, allow_interpreted_subclasses=True)
        class Weak:
            __slots__ = ("__weakref__",)
        class Heir(Weak):
            pass
        @mypyc_attr(weakrefs=True)
        @dataclass(slots=True, eq=False, weakref_slot=True)
        class Data:
            size: int = 0
        # interpreted
        from weakref import WeakSet
        class Child(Weak):
            __slots__ = ("more",)
        def is_held_weakly(kind):
            things = WeakSet([thing := kind()])
            was_member = thing in things
            del thing
            return was_member and not things
        """,
        faults={"is_held_weakly(Plain)": ("True", "TypeError")},
        allowed={"all(map(is_held_weakly, (Weak, Heir, Data, Child)))": "True"},
    ),
    "no_cached_property": Probe(
        """
        from functools import cached_property
        from mypy_extensions import mypyc_attr
        class Table:
            @cached_property
            def rows(self) -> list[int]:
                return []
        @mypyc_attr(native_class=False)
        class Ordinary:
            @cached_property
            def rows(self) -> list[int]:
                return []
        """,
        faults={
            "(table := Table()).rows is table.rows": ("True", "False"),
            "(table := Ordinary()).rows is table.rows": ("True", "False"),
        },
    ),
    "no_length_without_truth": Probe(
        """
        class Queue:
            def __len__(self) -> int:
                return 0
        def describe(queue: Queue | None) -> str:
            return "filled" if queue else "empty"
        """,
        faults={"describe(Queue())": ("'empty'", "'filled'")},
    ),
    "no_class_variable_in_a_dataclass": Probe(
        """
        from dataclasses import dataclass, fields
        from typing import Any, ClassVar
        @dataclass
        class Packet:
            kind: ClassVar[int] = 1
        @dataclass
        class Request:
            a: Any
            b: object | None
            c: list[object]
            d: set[int]
            e: frozenset[int]
        """,
        faults={"len(fields(Packet))": ("0", "1")},
        allowed={"len(fields(Request))": "5"},  # by the next rule, whose probe can't be imported
    ),
    "no_field_of_the_type_object": Probe(
        """
        from dataclasses import dataclass
        @dataclass
        class Request:
            token: object
        """,
        faults={"Request(1).token": ("1", "KeyError at import")},
    ),
    "no_enum_with_a_constructor": Probe(
        """
        from enum import Enum
        class Kind(Enum):
            SMALL = 1
            def __init__(self, size: int) -> None:
                self.size = size
        """,
        faults={"Kind.SMALL.size": ("1", "TypeError at import")},
    ),
    "no_final_tuple_of_floats": Probe(
        """
        from typing import Final
        INFERRED: Final = (0.1, 0.2)
        FIXED: Final[tuple[float, float]] = (0.1, 0.2)
        OPEN: Final[tuple[float, ...]] = (0.1, 0.2)
        MIXED: Final = (0.1, 2)
        def inferred() -> object:
            return INFERRED
        def fixed() -> object:
            return FIXED
        def others() -> object:
            return OPEN, MIXED
        """,
        faults={"inferred()": ("(0.1, 0.2)", "NameError"), "fixed()": ("(0.1, 0.2)", "NameError")},
        allowed={"others()": "((0.1, 0.2), (0.1, 2))"},
    ),
    "no_closure_over_a_function": Probe(
        """
        from collections.abc import Iterator
        def alone(held: object) -> object:
            def read() -> object:
                return held
            return read
        def with_lambda(held: object) -> object:
            def read() -> object:
                return held
            return lambda: read()
        def with_function(held: object) -> object:
            def read() -> object:
                return held
            def again() -> object:
                return read()
            return again
        def generate(held: object) -> Iterator[object]:
            def read() -> object:
                return held
            yield 0
            yield read()
        # interpreted
        from support import is_freed
        """,
        faults={"is_freed(with_function)": ("True", "False"), "is_freed(with_lambda)": ("True", "False")},
        allowed={"is_freed(alone)": "True", "is_freed(lambda held: next(generate(held)))": "True"},
    ),
    "no_generator_expression": Probe(
        """
        from collections.abc import Iterator
        def keep(items: Iterator[int]) -> object:
            return (item for item in items)
        def search(items: Iterator[int]) -> object:
            return any(item > 0 for item in items), all(item < 0 for item in items), next(item for item in items)
        # interpreted
        def left_by(function):
            function(items := iter(range(5)))
            return list(items)
        """,
        faults={"left_by(keep)": ("[0, 1, 2, 3, 4]", "[]")},
        allowed={"left_by(search)": "[4]"},
    ),
    "no_identity_of_values": Probe(
        """
        def is_same_int(one: int, other: object) -> bool:
            return one is other
        def is_same_pair(one: tuple[int, int], other: object) -> bool:
            return one is other
        """,
        faults={
            "is_same_int(number := 100_000, number)": ("True", "False"),
            "is_same_pair(pair := (1, 2), pair)": ("True", "False"),
        },
    ),
    "converted_values": Probe(
        """
        def as_int(value: int) -> object:
            return value
        def as_float(value: float) -> object:
            return value
        def as_pair(value: tuple[int, int]) -> object:
            return value
        def rest(data: bytes, start: int) -> bytes:
            return data[start:]
        # interpreted
        from collections import namedtuple
        from signal import SIGINT
        """,
        faults={
            "as_int(True), as_int(SIGINT)": ("(True, <Signals.SIGINT: 2>)", "(1, 2)"),
            "as_float(1)": ("1", "1.0"),
            "as_pair(namedtuple('Pair', 'a b')(1, 2))": ("Pair(a=1, b=2)", "(1, 2)"),
            "rest(data := b'abc', 0) is data": ("True", "False"),
        },
    ),
    "enforced_types": Probe(
        """
        def take_bytes(value: bytes) -> None: pass
        def take_list(value: list[int]) -> None: pass
        def take_dict(value: dict[int, int]) -> None: pass
        def take_pair(value: tuple[int, int]) -> None: pass
        class Box:
            size: int | None = 1
            def clear(self) -> None:
                self.size = None
            def cleared(self) -> object:
                assert self.size is not None
                self.clear()
                return self.size
        # interpreted
        import json
        """,
        faults=dict.fromkeys(
            [
                "take_bytes(bytearray())",
                "take_bytes(memoryview(b''))",
                "take_list(())",
                "take_dict(frozendict())",
                "take_pair(json.loads('[1, 2]'))",
                "Box().cleared()",
            ],
            ("None", "TypeError"),
        ),
    ),
    "no_cast_of_none": Probe(
        """
        from typing import Any, cast
        class Reader:
            def __init__(self, name: str) -> None:
                self.name = name
        ENDED = Reader(cast("Any", None))
        """,
        faults={"ENDED.name": ("None", "TypeError at import")},
    ),
    "no_lazy_import": Probe(
        """
        import sys
        lazy import colorsys
        IS_LOADED = "colorsys" in sys.modules
        """,
        faults={"IS_LOADED": ("False", "True")},
    ),
    "no_view_of_the_interpreter": Probe(
        """
        import sys
        class Box:
            def __init__(self, size: int) -> None:
                self.size = size
        def file() -> str:
            return __file__
        def has_local(size: int) -> bool:
            return "size" in locals()
        def frame() -> str:
            return sys._getframe().f_code.co_name
        """,
        faults={
            "file().endswith('.py')": ("True", "False"),
            "has_local(1)": ("True", "False"),
            "frame()": ("'frame'", "'<module>'"),
            "Box(1).__dict__": ("{'size': 1}", "AttributeError"),
            "vars(Box(1))": ("{'size': 1}", "TypeError"),
        },
    ),
    "fixed_instances": Probe(
        """
        class Box:
            __deletable__ = ("name",)
            def __init__(self, size: int) -> None:
                self.size = size
                self.name = ""
        # interpreted
        import copy, pickle
        """,
        faults={
            "copy.copy(Box(1)).size": ("1", "TypeError"),
            "pickle.loads(pickle.dumps(Box(1))).size": ("1", "TypeError"),
            "delattr(Box(1), 'size')": ("None", "AttributeError"),
        },
        allowed={"delattr(Box(1), 'name')": "None"},
    ),
    "long_loops": Probe(
        """
        def spin(signals: list[int]) -> bool:
            for _ in range(200_000_000):
                if signals:
                    return True
            return False
        # interpreted
        import signal
        def is_interrupted():
            signals = []
            signal.signal(signal.SIGVTALRM, lambda number, _: signals.append(number))
            signal.setitimer(signal.ITIMER_VIRTUAL, 0.01)  # of CPU time, so other processes don't matter
            return spin(signals)
        """,
        faults={"is_interrupted()": ("True", "False")},
    ),
}
