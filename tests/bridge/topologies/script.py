"""Draw what happens to a topology: messages, outages and restarts, in rounds that each end at rest."""

from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

from tests.bridge.topologies.graph import CURRENT, Bridge
from tests.bridge.topologies.shapes import topics_of

BURST = 25  # messages in one write, which a bridge sends as a bundle


class Publish(NamedTuple):
    """Each batch has a topic of its own, so no retained message replaces another."""

    broker: str
    topic: str
    number: int
    size: int = 1
    is_retained: bool = False

    @property
    def payloads(self):
        return [f"{self.number}.{index}" for index in range(self.size)]


class Cut(NamedTuple):
    """The link fails once it has carried some more bytes, and stays down until the round ends."""

    bridge: str
    after_bytes: int


class Stop(NamedTuple):
    broker: str


class Start(NamedTuple):
    broker: str


class Settle(NamedTuple):
    """The links that are up carry all that they can."""


@dataclass(frozen=True)
class Round:
    steps: list
    late: tuple[Bridge, ...] = ()  # the bridges that have never connected, and stay down until this round ends

    @property
    def batches(self):
        return [step for step in self.steps if isinstance(step, Publish)]

    def interruptions(self, bridge):
        """Return how often a bridge has to connect in this round."""
        cuts = sum(isinstance(step, Cut) and step.bridge == bridge.name for step in self.steps)
        stops = sum(isinstance(step, Stop) and step.broker in (bridge.owner, bridge.remote) for step in self.steps)
        return cuts + stops + (bridge in self.late)


def draw_rounds(chance, topology):
    numbers = count()
    rounds = []
    if chance.random() < 0.4:
        late = chance.sample(topology.bridges, chance.randint(1, len(topology.bridges)))
        steps = _batches(chance, topology, numbers)
        if chance.random() < 0.4:
            steps = _with_restart(chance, topology, steps)
        rounds.append(Round([*steps, Settle()], tuple(late)))
    rounds.append(Round(_batches(chance, topology, numbers)))
    is_in_process = set(topology.kinds.values()) == {CURRENT}
    for _ in range(2 if is_in_process else 1):
        steps = _with_cuts(chance, topology, _batches(chance, topology, numbers))
        if chance.random() < 0.7:
            steps = _with_restart(chance, topology, steps)
        rounds.append(Round(steps))
    return rounds


def _batches(chance, topology, numbers):
    """Return batches for every broker: most of the topics that leave it, and one topic of any kind."""
    topics, batches = topics_of(topology), []
    for broker in topology.kinds:
        leaving = [topic for topic in topics if topology.leaving(broker, topic)]
        for topic in [*chance.sample(leaving, min(3, len(leaving))), chance.choice(topics)]:
            number = next(numbers)
            size, is_retained = chance.choice([(1, False), (1, False), (1, True), (BURST, False)])
            batches.append(Publish(broker, f"{topic}{number}", number, size, is_retained))
    chance.shuffle(batches)
    return batches


def _with_cuts(chance, topology, steps):
    steps = list(steps)
    for bridge in chance.sample(topology.bridges, chance.randint(1, min(3, len(topology.bridges)))):
        cut = Cut(bridge.name, chance.choice([0, chance.randrange(300), chance.randrange(3000)]))
        steps.insert(chance.randrange(len(steps) // 2 + 1), cut)
    if chance.random() < 0.6:
        steps.append(Settle())
    return steps


def _with_restart(chance, topology, steps):
    """Stop a broker in the middle of the steps. Its own later batches follow its start, before its links are back."""
    broker = chance.choice(list(topology.kinds))
    moment = chance.randrange(1, len(steps))
    own = [step for step in steps[moment:] if isinstance(step, Publish) and step.broker == broker]
    others = [step for step in steps[moment:] if step not in own]
    return [*steps[:moment], Stop(broker), *others, Start(broker), *own]
