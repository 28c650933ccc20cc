"""One packet is never handled inside another, even if its wait ends at once."""

import inspect

from highway.broker.peers import Peers
from tests.harness import packets


class OtherNodes(Peers):
    """With other nodes, each SUBSCRIBE waits for the storage, which answers at once if it has nothing to write."""

    may_publish = True


def test_packets_whose_waits_end_at_once_are_handled_one_after_the_other(harness):
    client, depths = harness.connect("program"), []
    harness.broker.core.peers = OtherNodes()
    write = client.link.write
    client.link.write = lambda data: (depths.append(len(inspect.stack(0))), write(data))[1]
    client.send(b"".join(packets.subscribe(number, (f"p/{number}", 1)) for number in range(1, 31)))
    assert [first for first, _ in client.take()] == [0x20] + [0x90] * 30
    assert max(depths) - min(depths) < 30
