"""`highway import readings`: from a file of old readings to the records of a history. See README.md."""
