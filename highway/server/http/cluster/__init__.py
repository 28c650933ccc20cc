"""How one node of a cluster answers HTTP requests for all nodes."""
