"""The topic index: one topic is read without the others, and nothing is lost where the index lacks something."""

import asyncio
import json
from itertools import pairwise

import pytest

from highway.errors import OffsetNotFoundError, StorageError
from highway.jetstream import index, index as index_module, link, log as log_module
from highway.jetstream.format import Position, Stored
from highway.jetstream.index import PARTS, TopicIndex
from highway.jetstream.link import Link
from highway.storage import RecordBatch
from tests.harness import packets
from tests.jetstream.nodes import Node
from tests.jetstream.server import NatsServer

LOG, INDEX = "HW_log-a", "HW_index-log-a"
APPEND = 20  # messages
WANTED = b"sensor/7"


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch):
    """Let logs keep little in memory, and get a block for about 200 messages, which are in 8 groups."""
    monkeypatch.setattr(link, "READ_BYTES", 2000)
    monkeypatch.setattr(index_module, "BLOCK_BYTES", 8_000)
    monkeypatch.setattr(index_module, "GROUP_BYTES", 1_000)
    monkeypatch.setattr(log_module, "MAX_TAIL_BYTES", 16_000)


@pytest.fixture
def server():
    server = NatsServer(sync_interval="2m")
    yield server
    server.end()


@pytest.fixture
def node(nodes):
    return nodes[0]


@pytest.fixture
def reads(monkeypatch):
    """Return a function that says how many messages of a stream were read since its last call."""
    counts = {}
    read = Link.read

    async def counting(self, stream, *limit, **start):
        found = await read(self, stream, *limit, **start)
        counts[stream] = counts.get(stream, 0) + len(found)
        return found

    monkeypatch.setattr(Link, "read", counting)
    return lambda stream: counts.pop(stream, 0)


def fill(node, appends=100, topics=300):
    """Append messages on each topic in turn; return {offset: payload} of the wanted topic."""
    log, sent = node.log("a"), {}
    for _ in range(appends):
        base = log.log_end_offset
        names = [b"sensor/%d" % (offset % topics) for offset in range(base, base + APPEND)]
        payloads = [b"message %d" % offset for offset in range(base, base + APPEND)]
        log.append(names, [1] * APPEND, [b""] * APPEND, payloads)
        node.settle()
        sent |= {base + index: payloads[index] for index, name in enumerate(names) if name == WANTED}
    return sent


def history(node):
    """Read the wanted topic as a subscriber does."""
    node.follow()
    return {record[0]: record[5] for record in node.records("a", frozenset([WANTED])) if record[3] == WANTED}


def stored(node, stream):
    """Return the number of messages of a stream."""
    return node.loop.run_until_complete(node.storage.link.request(f"STREAM.INFO.{stream}"))["state"]["messages"]


def request(node, name, body=None):
    node.loop.run_until_complete(node.storage.link.request(name, body))


def test_a_block_names_the_groups_that_have_a_topic():
    batches, end = [], Position(7, 1000)
    for offset in range(1000, 3000, 100):
        topics = [b"t/%d" % (offset // 100 * number % 97) for number in range(80)]  # the next 20 offsets are a gap
        batch = RecordBatch(offset, 80, 0, 0, bytes(500), set(topics))
        batches.append((batch, Position(end.sequence + 1, offset + 80)))
        end = batches[-1][1]
    block = [Stored(0, 0, data) for data in index_module._encode_block(Position(7, 1000), batches, {})]
    ends = [Position(7, 1000), *(end for _, end in batches)][::2]
    for topic in set().union(*(batch.topics for batch, _ in batches)):
        number = index_module._number_of(topic)
        found = index_module._join([block[number >> index_module._PART_SHIFT]], [number])
        with_topic = [
            group
            for group, pair in zip(pairwise(ends), zip(batches[::2], batches[1::2], strict=True), strict=True)
            if any(topic in batch.topics for batch, _ in pair)
        ]
        assert found == (1000, 2980, with_topic)


def test_reading_one_topic_reads_few_messages_of_the_log(nodes, reads):
    sent = fill(nodes[0])
    for node in nodes:
        node.follow()
        reads(LOG)
        assert history(node) == sent
        assert reads(LOG) < 30, "of 100 messages"
    nodes[0].close()
    nodes[0].reopen()
    sent |= fill(nodes[0])
    reads(LOG)
    assert history(nodes[0]) == sent
    assert reads(LOG) < 30, "of 200 messages"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("prefix", "filters", "is_indexed"),
    [(b"set", 12, True), (b"set", 64, True), (b"set", 65, False), (b"sensor", 64, False)],
)
def test_a_search_uses_the_index_unless_it_has_too_many_filters_or_matches(node, reads, prefix, filters, is_indexed):
    sent = fill(node)
    topics = frozenset([WANTED, *(b"%s/%d" % (prefix, 4 * number) for number in range(filters - 1))])
    node.follow()
    reads(LOG)
    assert {record[0]: record[5] for record in node.records("a", topics) if record[3] == WANTED} == sent
    assert (reads(LOG) < 30) == is_indexed, "of 100 messages"


@pytest.mark.parametrize("has_levels", [True, False])
def test_filters_with_wildcards_use_the_blocks_that_list_levels(node, reads, monkeypatch, has_levels):
    with monkeypatch.context() as patch:
        if not has_levels:
            patch.setattr(index_module, "_VERSION", 2)
        sent = fill(node)
    for topic_filter in (b"sensor/7/#", b"+/7"):
        reads(LOG)
        found = node.records("a", frozenset([topic_filter]))
        assert {record[0]: record[5] for record in found if record[3] == WANTED} == sent
        assert (reads(LOG) < 30) == has_levels, "of 100 messages"
    assert len(node.records("a", frozenset([b"sensor/+"]))) == 100 * APPEND


def test_a_block_is_made_from_the_topics_that_the_writers_remember(nodes, monkeypatch):
    node, writer = nodes

    async def ask_writer(name, argument):
        return json.loads(json.dumps([await writer.storage.cluster.handlers[name](argument)]))

    monkeypatch.setattr(node.storage, "ask_others", ask_writer)
    sent = fill(writer, 5)
    node.follow()
    foreign = node.log("a").read(0)
    sent |= fill(node, 40)
    assert foreign._columns is None
    assert stored(node, INDEX) >= PARTS
    assert history(node) == sent


def test_the_last_messages_of_a_rare_topic_are_found_without_reading_the_log(node, reads):
    rare = node.store("a", b"rare", topic=b"rare")
    fill(node)
    reads(LOG)
    offset = node.log("a").log_end_offset
    while (batch := node.batch_before("a", offset, frozenset([b"rare"]))) is not None:
        found = [record[0] for record in batch.records() if record[3] == b"rare"]
        if found:
            break
        offset = batch.base_offset
    assert found == [rare]
    assert reads(LOG) < 20
    assert node.batch_before("a", rare, frozenset([b"rare"])) is None


def test_damaged_and_missing_messages_of_the_index_are_read_from_the_log(node, monkeypatch):
    encode, blocks = index_module._encode_block, []

    def damage_some(*block):
        blocks.append(encode(*block))
        return [
            b"damaged" + data if number and len(blocks) % 3 == 0 else data for number, data in enumerate(blocks[-1])
        ]

    monkeypatch.setattr(index_module, "_encode_block", damage_some)
    sent = fill(node)
    assert len(blocks) > 6
    assert history(node) == sent
    for sequence in range(PARTS + 1, 2 * PARTS + 1):
        request(node, f"STREAM.MSG.DELETE.{INDEX}", {"seq": sequence, "no_erase": True})
    assert history(node) == sent
    request(node, f"STREAM.DELETE.{INDEX}")
    assert history(node) == sent
    sent |= fill(node)
    assert history(node) == sent
    assert stored(node, INDEX) > 0, "the index is created again"


def test_the_index_loses_its_blocks_when_the_log_loses_its_messages(node):
    sent = fill(node)
    before = stored(node, INDEX)
    node.storage.trim("a", 1000, lambda _: None)
    node.settle()
    start = node.log("a").log_start_offset
    assert start == 1000
    assert 0 < stored(node, INDEX) <= before // 2 + PARTS
    assert history(node) == {offset: payload for offset, payload in sent.items() if offset >= start}
    request(node, f"STREAM.PURGE.{LOG}")
    node.follow()
    node.settle()
    assert stored(node, INDEX) == 0
    assert history(node) == {}
    assert isinstance(node.load("a", 0, frozenset([WANTED])), OffsetNotFoundError)
    sent = fill(node)
    assert history(node) == sent


def test_an_index_is_not_used_for_another_log_of_the_same_name(node):
    fill(node)
    node.kill()
    node.open_raw(lambda other: other.request(f"STREAM.DELETE.{LOG}"))
    node.open_raw(lambda other: other.request("STREAM.DELETE.HW_keys"))
    node.reopen()
    assert node.log("a").log_end_offset == 0
    assert history(node) == {}


def test_an_index_is_deleted_when_the_servers_have_lost_the_end_of_the_log(node):
    fill(node)
    node.kill()

    async def lose_end(other):
        config = (await other.request(f"STREAM.INFO.{LOG}"))["config"]
        kept = [message for first in range(1, 30) for message in await other.read(LOG, 1, seq=first)]
        for stream in (LOG, "HW_keys"):
            await other.request(f"STREAM.DELETE.{stream}")
        await other.create_stream(config)
        for message in kept:
            await other.store("hw.append.log-a", message.data)

    node.open_raw(lose_end)
    node.reopen()
    assert node.log("a").log_end_offset == 29 * APPEND
    fill(node, topics=47)
    assert history(node) == {record[0]: record[5] for record in node.records("a") if record[3] == WANTED}


def test_only_one_of_two_nodes_can_add_the_same_block(nodes, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(TopicIndex, "follow", lambda *_, **__: None)
        sent = fill(nodes[0])
        nodes[1].follow()
    first, second = (node.log("a")._index for node in nodes)
    store = Link.store_together

    async def store_second(self, *block):
        monkeypatch.setattr(Link, "store_together", store)
        assert await asyncio.to_thread(nodes[1].loop.run_until_complete, second.add_block())
        await store(self, *block)

    monkeypatch.setattr(Link, "store_together", store_second)
    with pytest.raises(StorageError, match="wrong last sequence"):
        nodes[0].loop.run_until_complete(first.add_block())
    assert stored(nodes[0], INDEX) == PARTS
    nodes[0].loop.run_until_complete(first._add_blocks())
    assert stored(nodes[0], INDEX) > 2 * PARTS
    for node in nodes:
        assert history(node) == sent


def test_a_client_gets_the_history_of_a_topic_from_the_index(reads):
    server = NatsServer()
    node = Node(server)
    try:
        reader, publisher = node.connect("r", clean=False), node.connect("p")
        reader.send(packets.subscribe(1, (WANTED.decode(), 1)))
        reader.drop()
        sent = [b"%d" % number for number in range(0, 200, 5)]
        for number in range(200):
            payload, first = b"%d" % number, number % 5 * 50
            topics = [f"sensor/{first + index}" for index in range(50)]
            publisher.send(
                b"".join(packets.publish(one, payload, qos=1, packet_id=1 + at) for at, one in enumerate(topics))
            )
            publisher.take()
        node.kill()
        reader = node.connect("r", clean=False)
        reads("HW_log-all")
        assert [message.payload for message in reader.drain()] == sent
        for start, expected in (("earliest", sent), ("-35", sent[-35:])):
            reader.send(packets.subscribe(2, (f"$replay/{start}/{WANTED.decode()}", 1)))
            assert [message.payload for message in reader.drain()] == expected
        assert reads("HW_log-all") < 300, "of three times 200 messages; groups have other messages, too"
    finally:
        node.engine.end()
        server.end()


@pytest.mark.parametrize("topic_filters", [[b"+/7"], [b"sensor/8", b"sensor/7/#"]])
def test_a_filter_with_a_wildcard_misses_nothing(node, topic_filters):
    sent = fill(node, 50)
    node.follow()
    assert stored(node, INDEX)
    found = node.records("a", frozenset(topic_filters))
    assert {record[0]: record[5] for record in found if record[3] == WANTED} == sent


def test_a_block_of_the_smallest_messages_has_few_enough_groups():
    messages = [
        (RecordBatch(offset, 1, 0, 0, b"1", {b"a"}), Position(offset + 1, offset + 1))
        for offset in range(index.BLOCK_MESSAGES)
    ]
    positions, _ = index._decode(index._encode_block(Position(0, 0), messages, {})[0])
    assert positions[-1] == messages[-1][1]
