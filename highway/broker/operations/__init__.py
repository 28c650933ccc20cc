"""What operators see of a running broker, and what they change in it."""
