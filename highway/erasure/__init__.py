"""Erases whole topics from a stopped broker (`directory.py`) or cluster (`cluster.py`)."""
