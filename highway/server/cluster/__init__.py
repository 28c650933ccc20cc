"""The server components that are used only in a cluster."""
