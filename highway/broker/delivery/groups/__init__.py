"""Shared subscriptions: groups of sessions that read the logs together."""
