"""What a change of the configuration does to the broker and its stored data."""
