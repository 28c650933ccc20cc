"""The sink `kafka`: `records` converts rows, `target` sends them in order, and `producer` wraps librdkafka."""
