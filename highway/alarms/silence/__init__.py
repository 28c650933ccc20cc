"""Alarms for topics that have gone silent, and the list of devices that they rest on."""
