"""Alarms on a value. `check.py` reads the logs, and says how the other modules work together."""
