"""The count of a forwarder's own messages is exact, or a marked upper bound."""

import random

from highway.forwarding.own_offsets import OwnOffsets
from highway.forwarding.sources import QueueSource
from tests.harness.depth import seeds

END = 5000


def source_of(count):
    source = QueueSource("log")
    source.has_other_topics = True
    for _ in range(count):
        source.append(0, 0, b"", b"", b"")
    return source


def test_the_count_is_never_too_low_while_the_position_moves_and_searches_overlap():
    source = source_of(END)
    for seed in seeds(3):
        chance = random.Random(seed)
        wanted = sorted(chance.sample(range(END), 100))
        own, position, exact_counts = OwnOffsets(source), 0, 0
        for _ in range(100):
            start = own.searched.stop
            if chance.random() < 0.3:  # the reader sends some messages, or is rewound
                position = min(END, max(0, position + chance.randint(-200, 300)))
            if chance.random() < 0.7:
                own.begin_at(position)
            searched = range(start, min(END, start + chance.randrange(4000)))
            own.extend(searched, [offset for offset in wanted if offset in searched])

            unsent = [offset for offset in wanted if offset >= position]
            count, is_upper_bound = own.count(position, END)
            assert count >= len(unsent) if is_upper_bound else count == len(unsent)
            assert own.first_from(position) <= min(unsent, default=END)
            exact_counts += not is_upper_bound
        assert exact_counts


def test_deleted_messages_no_longer_count():
    source = source_of(10)
    own = OwnOffsets(source)
    own.extend(range(10), [1, 7])
    for offset in range(5):
        del source.records[offset]
    own.begin_at(0)
    assert (own.count(0, 10), own.first_from(0)) == ((1, False), 7)
