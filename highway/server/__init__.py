"""The server process: listeners, connections and signals, on an asyncio event loop."""
