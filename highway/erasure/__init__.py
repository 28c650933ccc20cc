"""Erasing whole topics from the data directory of a stopped broker. `directory.py` is the place to begin."""
