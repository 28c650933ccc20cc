"""Erases whole topics from the data directory of a stopped broker. The entry points are in `directory.py`."""
