"""What bridges and sinks share: reading the logs from stored positions, and what to do when a target refuses."""
