"""`highway import readings`: convert a file of old readings into history records. See README.md."""
