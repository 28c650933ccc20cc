"""A Kafka sink in a cluster."""

from tests.harness.broker_process import wait_until
from tests.harness.publisher import publish_all
from tests.sinks.kafka.conftest import empty_kafka, kafka  # noqa: F401  fixtures


def test_another_node_continues_the_sink_after_a_kill(new_node, kafka):  # noqa: F811
    settings = {
        "topics": [{"topic": "plant/#", "log": "plant"}],
        "sinks": {"lake": {"topics": ["plant/#"], "kafka": kafka.section()}},
    }
    payloads = [b"%d" % number for number in range(20)]

    def first_seen():
        return list(dict.fromkeys((record.value(), dict(record.headers())["offset"]) for record in kafka.records()))

    first = new_node(**settings).start()
    publish_all(first.port, "plant/a", payloads[:5])
    wait_until(lambda: len(first_seen()) == 5)  # so this node runs the sink
    second = new_node(**settings).start()
    publish_all(second.port, "plant/a", payloads[5:10])
    first.kill()
    publish_all(second.port, "plant/a", payloads[10:])
    wait_until(lambda: len(first_seen()) >= len(payloads), every=0.2)
    assert [value for value, _ in first_seen()] == payloads
