"""Create and restore backups of a data directory. The broker may keep running during a backup."""
