"""Readings for other programs: files of JSON Lines, CSV or Parquet, and SQL."""
