"""How much the random tests try. With the same depth and seed, they make the same choices in every run.

HIGHWAY_TEST_DEPTH multiplies the number of seeds, rounds and examples. It is a number such as 20, 0.5 or 1/50.
HIGHWAY_TEST_SEED is the first seed.
"""

import os
from fractions import Fraction

DEPTH = Fraction(os.environ.get("HIGHWAY_TEST_DEPTH") or 1)
FIRST_SEED = int(os.environ.get("HIGHWAY_TEST_SEED") or 0)


def scaled(count: int) -> int:
    """Return the number of rounds or examples for a test that has `count` of them by default."""
    return max(1, int(count * DEPTH))


def seeds(count: int) -> range:
    """Return the seeds for a test that has `count` of them by default."""
    return range(FIRST_SEED, FIRST_SEED + scaled(count))
