"""Sinks: databases, files, web servers and people that get the stored messages of some topics.

`rows` converts messages to rows, `database` writes the rows in batches, and `written_offsets` tracks which messages are
written. Each target has its own module. The `notify` package sends sentences to people instead of rows.
"""
