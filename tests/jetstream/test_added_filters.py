"""A filter that is added to a sink of a cluster starts when the node loads it, whichever node runs the sink."""

from tests.harness.broker_process import wait_until
from tests.harness.publisher import publish_all
from tests.sinks.unpack.conftest import ENTRIES, sinks, tags, unpacked, values


def test_added_filters_start_at_the_reload_or_the_start_of_a_node_even_if_it_takes_over_later(new_node):
    def publish(node, value):
        for name in "abc":
            publish_all(node.port, f"in/{name}", [tags(**{name: value})])

    entries = [{"topic": "in/c", "log": "own"}, *ENTRIES]
    owner = new_node(topics=entries, sinks=sinks(["in/a"])).start()
    unpacked(owner)
    assert owner.run("sink", "pause", "up").code == 0
    publish(owner, 1)
    owner.reload(sinks=sinks(["in/a", "in/b"]))
    publish(owner, 2)
    other = new_node(topics=entries, sinks=sinks(["in/#"])).start()
    owner.kill()
    publish(other, 3)

    wait_until(lambda: other.run("sink", "resume", "up").code == 0, every=0.5)
    unpacked(other)
    assert values(other) == {"a": [1, 2, 3], "b": [2, 3], "c": [3]}
