"""The topic entries: their payload descriptions, alarm rules and histories, and the built-in log `other`."""
