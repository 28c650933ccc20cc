"""The storage engine on NATS JetStream. README.md explains the design and the terms; start reading at `engine.py`."""

from highway.jetstream.engine import JetStream
