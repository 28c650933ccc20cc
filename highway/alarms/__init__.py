"""Alarms on values and on silence, and the watch over devices."""
