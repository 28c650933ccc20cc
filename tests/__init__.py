"""This makes `tests` a package, so that `python -m tests...` works even if a dependency installed its own `tests`."""
