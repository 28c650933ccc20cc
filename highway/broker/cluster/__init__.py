"""What a broker does only as one node of a cluster. The other parts know just the interface in `peers`."""
