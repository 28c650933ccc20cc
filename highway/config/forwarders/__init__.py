"""`bridges:` and `sinks:` of the configuration."""
