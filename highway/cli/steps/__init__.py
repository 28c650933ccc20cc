"""The longer steps of single commands."""
