"""The simulated site of `highway demo`, which the screenshots also show."""
