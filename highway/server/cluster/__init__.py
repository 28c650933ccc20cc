"""What the server runs only as one node of a cluster."""
