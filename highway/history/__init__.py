"""Keep the readings of topic entries with `history` for longer than their messages."""
