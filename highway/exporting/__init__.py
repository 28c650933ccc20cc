"""Exports readings as JSON Lines, CSV or Parquet files, and runs SQL queries over them."""
