"""Alarms for topics that have gone silent, and the device list from which silence is detected."""
