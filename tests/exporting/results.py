"""Random values of every type that a query can return."""

import math
import random
import struct

import pyarrow as pa

ZONES = ["UTC", "Europe/Berlin", "Europe/London", "America/St_Johns", "Africa/Monrovia", "Australia/Lord_Howe"]
# Expressions over the columns of `random_rows`.
COLUMNS = [
    *("x", "try_cast(x as float)", "n", "n::hugeint * 1000003", "(n % 100)::tinyint", "abs(n)::ubigint * 2", "n > 0"),
    *(f"try_cast(x as decimal({size}))" for size in ("4, 1", "9, 0", "18, 3", "18, 9", "38, 10", "38, 30")),
    *("make_timestamptz(us)", "make_timestamp(us)", "make_timestamp(us)::date", "make_timestamp(us)::time"),
    *(f"make_timestamp(us)::timestamp_{unit}" for unit in ("s", "ms")),
    *("make_timestamp_ns(n)", "make_timestamp(us)::time::timetz", "to_microseconds(us)", "to_months(n % 50)"),
    *("text", "encode(text)", "to_json(text)", "null", "null::double", "md5(text)::uuid", "(n % 9)::bit", "n::bignum"),
    *("[x, null]", "[text]", "array_value(n, n)", "{'a': text, 'b': [make_timestamp_ns(n)]}", "map {'k': x}"),
    *("if(n > 0, '=a', 'b,')::enum('=a', 'b,')", "union_value(a := text)", "[to_days(n % 9)]"),
]
_PIECES = [
    *"=+-@'\",;\\/.eE \t\r\n\0\x0b\x1c\x7f\x85\xa0\u1680\u2003\u2028\u3000\ufeffé温😀٣",
    "1",
    "07",
    "a",
    "nan",
    "9" * 30,
]
_ODD_FLOATS = [0.0, -0.0, math.nan, math.inf, -math.inf, 5e-324, 2.0**53, 2.0**63, 1.7976931348623157e308]
_CLOCK_CHANGES_S = [1_774_746_000, 1_792_890_000, 1_775_314_800, 63_593_070, 0, 4_109_878_800]


def random_rows(seed, count):
    """Return a table with a float `x`, an integer `n`, a Unix time in microseconds `us`, and a `text`."""
    rng = random.Random(seed)
    makers = {"x": _float, "n": _integer, "us": _time_us, "text": _text}
    return pa.table(
        {name: [None if rng.random() < 0.05 else make(rng) for _ in range(count)] for name, make in makers.items()}
    )


def _float(rng):
    power = 10.0 ** rng.randint(-9, 23)
    choices = [
        struct.unpack("d", rng.randbytes(8))[0],
        rng.choice(_ODD_FLOATS),
        rng.random() * power,
        round(rng.random() * power, rng.randint(0, 6)),
        rng.choice([power, math.nextafter(power, 0), math.nextafter(power, math.inf)]),
        rng.getrandbits(rng.randint(1, 53)) / 2 ** rng.randint(0, 30),  # may lie halfway between two shortest texts
    ]
    return rng.choice(choices) * rng.choice([1, -1])


def _integer(rng):
    return rng.getrandbits(rng.randint(1, 62)) * rng.choice([1, -1])


def _time_us(rng):
    near_change = rng.choice(_CLOCK_CHANGES_S) + rng.choice([0, -1, rng.randint(-200_000, 200_000)])
    seconds = rng.choice([near_change, rng.randint(0, 2**32), rng.randint(-62_000_000_000, 253_400_000_000)])
    return seconds * 1_000_000 + rng.choice([0, 999_999, rng.randrange(1_000_000)])


def _text(rng):
    pieces = "".join(rng.choices(_PIECES, k=rng.randint(0, 4)))
    return rng.choice([pieces, pieces, repr(_float(rng))])
