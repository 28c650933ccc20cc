"""Keep sensor readings after retention has deleted their messages, for topic entries that have the `history` key."""
