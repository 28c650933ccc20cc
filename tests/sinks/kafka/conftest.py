"""A Kafka topic behind a proxy."""

import uuid
from contextlib import closing

import pytest

from tests.sinks.kafka.clusters import new_cluster
from tests.sinks.kafka.front import Front


class Kafka(Front):
    def __init__(self, cluster):
        super().__init__(cluster)
        self.topic = f"readings-{uuid.uuid4().hex}"

    def create_topic(self, max_bytes=None):
        self.cluster.create_topic(self.topic, max_bytes)

    def section(self, **settings):
        return {"servers": self.servers, "topic": self.topic, **settings}

    def records(self):
        return self.cluster.records(self.topic)

    def values_by_key(self):
        found = {}
        for record in self.records():
            found.setdefault(record.key().decode(), []).append(record.value())
        return found


@pytest.fixture
def empty_kafka():
    """A cluster whose topic doesn't exist yet."""
    with closing(new_cluster()) as cluster, closing(Kafka(cluster)) as kafka:
        yield kafka


@pytest.fixture
def kafka(empty_kafka):
    empty_kafka.create_topic()
    return empty_kafka
