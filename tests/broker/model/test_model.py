"""A model test of delivery: whatever happens, each client gets what it subscribed to, or learns that it is gone.

    fleet           the topics, logs and clients
    stepped_broker  the broker and its storage, which move one step at a time
    simulation      the steps of a run
    ledger, claims  what the broker owes, and what it may send again
    access          what the rules allow
    schedule        when a message is due
    subscriber      the checks of each packet
    notices         the checks of each notice
    trace           a failed run as a short test

This file chooses the steps. Some rules take several, to reach states that single steps would reach too rarely.
`make model` tries many more runs, and other ones each time.
"""

import hypothesis
import pytest
from hypothesis import HealthCheck, Phase, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from tests.broker.model import fleet, trace
from tests.broker.model.simulation import Simulation
from tests.broker.model.stepped_broker import BOUNDS
from tests.broker.model.subscriber import OPTIONS
from tests.harness.depth import seeds

RULES_PER_RUN = 50


def one_of(*values):
    return st.sampled_from(values)


def topics_of(topic_filter):
    return [topic for topic in fleet.TOPICS if fleet.matches(topic_filter, topic)]


ROUND = ("turn", "run_jobs", "finish_jobs", "commit")
NAMES = one_of(*fleet.FILTERS)
FILTERS = one_of(*((name, topic_filter) for name, filters in fleet.FILTERS.items() for topic_filter in filters))
TOPIC = one_of(*fleet.TOPICS)
TOPICS = st.lists(TOPIC, min_size=1, max_size=6)
QOS = one_of(1, 2, 0, 1)
VERSIONS = one_of(5, 4)
STOPS = one_of("restart", "crash", "restart", "crash", "reboot")
CHANGES = one_of("reload", "reload", "restart", "crash")
MOVES = st.lists(one_of(*fleet.MOVES), unique=True, max_size=3)
DENIALS = st.lists(one_of(*fleet.DENIALS), unique=True, max_size=4)
OFFSETS = one_of(None, None, "with-offset")
ORDERS = one_of(
    *(("skip_job", place) for place in (None, 1, -1)), *(("seek", to) for to in ("earliest", "latest", "-2"))
)
CONNECTIONS = st.tuples(one_of(100, 1, 3), one_of(0, 2), st.booleans())  # the arguments of `Simulation.connect`
# How far the broker gets before the next rule; None: until it has nothing to do.
PROGRESS = st.none() | st.lists(one_of(*ROUND, "finish_last_job"), max_size=8)
# What happens while a client waits for an answer, each after some single steps of the broker.
INTERRUPTIONS = st.lists(
    st.tuples(
        one_of(0, 1, 2, 3, 5),
        st.one_of(
            st.tuples(st.just("publish"), TOPICS, QOS),
            st.tuples(st.just("publish_on_new_topics"), QOS),
            MOVES.map(lambda moves: ("move", "reload", *moves)),
            DENIALS.map(lambda denials: ("deny", *denials)),
            st.tuples(st.just("name"), st.just("reload"), st.booleans()),
            one_of(("drop",), ("send_connect",), ("crash",), ("restart",), ("wait", 4)),
        ),
    ),
    min_size=1,
    max_size=3,
)
SETUPS = st.fixed_dictionaries(
    {
        **{name: one_of(*values, None) for name, (_, values) in BOUNDS.items()},
        "loop_writes": one_of(False, True),
        "slow_link_bytes": one_of(None, None, 1, 60),
        "slow_logins": one_of(False, False, True),
        "plugins": one_of(False, False, False, True),
        "ticks": one_of(False, False, True),
        "cache_bytes": one_of(0, 1 << 20),
        "segment_bytes": one_of(1 << 20, 400, 1 << 20),
        "flush_records": one_of(1, 5, 1000),
        "max_inflight": one_of(100, 2, 10),
        "listener_inflight": one_of(None, 1, 4, 20),
        "share_ahead_ms": one_of(None, 2000),
    }
)


class RunFailed(BaseException):
    """Has the simulation and its error. It is no `Exception`, so that Hypothesis ends at once."""


class Delivery(RuleBasedStateMachine):
    simulation = None
    has_failed = False

    def do(self, *step):
        try:
            self.simulation.do(*step)
        except Exception as error:
            self.has_failed = True
            raise RunFailed(self.simulation, error) from error

    def go_on(self, progress):
        if progress is None:
            self.do("settle")
        elif progress:
            self.do("run", *progress)

    def be_online(self, name):
        if not self.simulation.ledger.online(name):
            self.do("connect", name)
            if name == fleet.TEMP:
                self.do("subscribe", name, fleet.SHARE, 2)

    def interrupt(self, name, interruptions):
        for count, step in interruptions:
            self.do("advance", count)
            self.do(*step, *[name] * (step[0] in ("drop", "send_connect")))

    def pass_time(self, *seconds):
        for pause in seconds:
            self.do("wait", pause)
            self.do("settle")

    @initialize(
        setup=SETUPS,
        clients=st.tuples(*[st.tuples(VERSIONS, QOS, one_of(2, 1, 4, 7))] * len(fleet.FILTERS)),
        is_named=st.booleans(),
    )
    def start(self, setup, clients, is_named):
        self.simulation = Simulation(**setup)
        self.do("name", "reload", is_named)
        for (name, filters), (version, qos, count) in zip(fleet.FILTERS.items(), clients, strict=True):
            self.do("begin", name, version)
            for topic_filter in filters[:count]:
                self.do("subscribe", name, topic_filter, qos)
        self.do("drain")

    def teardown(self):
        if self.simulation:
            try:
                if not self.has_failed:
                    self.do("balance")
            finally:
                self.simulation.close()

    @rule(topics=TOPICS, qos=QOS, retain=st.booleans(), progress=PROGRESS)
    def publish(self, topics, qos, retain, progress):
        self.do("publish", topics, qos, 1, retain)
        self.go_on(progress)

    @rule(topics=st.lists(TOPIC, min_size=1, max_size=2), qos=QOS, times=one_of(8, 35), progress=PROGRESS)
    def publish_a_burst(self, topics, qos, times, progress):
        self.do("publish", topics, qos, times)
        self.go_on(progress)

    @rule(messages=st.lists(st.tuples(TOPIC, QOS, st.booleans()), min_size=3, max_size=8))
    def publish_one_after_the_other(self, messages):
        for topic, qos, retain in messages:
            self.do("publish", [topic], qos, 1, retain)
            self.do("run", "commit")
            self.do("wait", 0.002)

    @rule(names=st.lists(NAMES, min_size=1, max_size=4), connection=CONNECTIONS, progress=PROGRESS)
    def connect(self, names, connection, progress):
        for name in names:
            self.do("connect", name, *connection)
        self.go_on(progress)

    @rule(name=NAMES, reads=one_of(0, 1, 100), progress=PROGRESS)
    def drop(self, name, reads, progress):
        self.do("drop", name, reads)
        self.go_on(progress)

    @rule(chosen=FILTERS, qos=one_of(1, 2), reads=one_of(0, 1), skips=one_of(1, 1, 2), between=INTERRUPTIONS)
    def skip_what_a_client_does_not_acknowledge(self, chosen, qos, reads, skips, between):
        name, topic_filter = chosen
        self.be_online(name)
        self.do("subscribe", name, topic_filter, qos)
        self.do("publish", topics_of(topic_filter)[:2], qos, 2)
        self.do("settle")
        self.do("drop", name, reads)
        for interruption in (between * 2)[:skips]:
            self.do("skip", name)
            self.interrupt(name, [interruption])

    @rule(name=NAMES, connection=CONNECTIONS, progress=PROGRESS, answered=one_of(0, 1, 3), unanswered=one_of(0, 2))
    def wake_up_briefly(self, name, connection, progress, answered, unanswered):
        self.do("connect", name, *connection)
        self.go_on(progress)
        self.do("read", name, answered)
        self.go_on(progress)
        self.do("drop", name, unanswered)

    @rule(
        chosen=FILTERS,
        qos=QOS,
        expiries_s=st.lists(one_of(2, 30, 0), min_size=1, max_size=3),
        seconds=one_of(6, 1.1, 40),
        between=INTERRUPTIONS,
        connection=CONNECTIONS,
    )
    def cut_the_power(self, chosen, qos, expiries_s, seconds, between, connection):
        """The client says no DISCONNECT, so the broker goes on sending until the next connection takes over."""
        name, topic_filter = chosen
        self.be_online(name)
        self.do("subscribe", name, topic_filter, qos)
        self.do("drain", name)
        for expiry_s in expiries_s:
            self.do("publish", topics_of(topic_filter)[:2], qos, 1, False, expiry_s)
        self.do("settle")
        self.interrupt(name, between[:1])
        self.pass_time(seconds)
        self.do("connect", name, *connection)
        self.do("settle")

    @rule(topics=TOPICS, qos=QOS, expiry_s=one_of(2, 30), progress=PROGRESS)
    def publish_with_an_expiry(self, topics, qos, expiry_s, progress):
        self.do("publish", topics, qos, 1, False, expiry_s)
        self.go_on(progress)

    @rule(
        chosen=FILTERS,
        qos=QOS,
        retain=st.booleans(),
        expiries_s=st.tuples(one_of(5, 30), one_of(0, 0, 2, 100)),  # of the entries, and of the publisher
        steps=st.tuples(CHANGES, CHANGES),
        lasting=st.lists(one_of(*fleet.LOGS), max_size=1),
        seconds=one_of(6, 1.1, 40),
        progress=PROGRESS,
    )
    def return_to_commands_with_expires_after(self, chosen, qos, retain, expiries_s, steps, lasting, seconds, progress):
        """Most entries lose the key again, because a message that may have expired is owed to nobody."""
        (name, topic_filter), (entry_s, publisher_s) = chosen, expiries_s
        self.be_online(name)
        self.do("subscribe", name, topic_filter, qos)
        self.do("expire", steps[0], entry_s, *fleet.LOGS)
        self.do("publish", topics_of(topic_filter)[:3], qos, 1, retain, publisher_s)
        self.go_on(progress)
        self.do("drop", name)
        self.do("expire", steps[1], entry_s, *lasting)
        self.do("publish", topics_of(topic_filter)[:2], qos)
        self.pass_time(seconds)
        self.do("connect", name, 100, 0, retain)
        self.do("settle")

    @rule(name=NAMES, version=VERSIONS, qos=QOS)
    def start_clean(self, name, version, qos):
        self.do("begin", name, version)
        self.do("subscribe", name, fleet.FILTERS[name][0], qos)

    @rule(names=st.lists(NAMES, min_size=1), count=one_of(1, 2, 100), progress=PROGRESS)
    def read(self, names, count, progress):
        for name in names:
            self.do("read", name, count)
        self.go_on(progress)

    @rule(name=NAMES, step=one_of("congest", "relieve", "drain"))
    def change_the_link(self, name, step):
        self.be_online(name)
        self.do(step, name)

    @rule(chosen=FILTERS, qos=QOS, option=OFFSETS, progress=PROGRESS)
    def subscribe(self, chosen, qos, option, progress):
        self.be_online(chosen[0])
        self.do("subscribe", *chosen, qos, option)
        self.go_on(progress)

    @rule(topic_filter=one_of(*fleet.FILTERS[fleet.VIEWER]), qos=QOS, option=one_of(*OPTIONS), progress=PROGRESS)
    def subscribe_with_an_option(self, topic_filter, qos, option, progress):
        self.be_online(fleet.VIEWER)
        self.do("subscribe", fleet.VIEWER, topic_filter, qos, option)
        self.go_on(progress)

    @rule(name=NAMES, connection=CONNECTIONS, interruptions=INTERRUPTIONS, progress=PROGRESS)
    def interrupt_a_connect(self, name, connection, interruptions, progress):
        self.do("send_connect", name, *connection)
        self.interrupt(name, interruptions)
        self.go_on(progress)

    @rule(chosen=FILTERS, qos=QOS, option=one_of(*OPTIONS), replays=st.booleans(), interruptions=INTERRUPTIONS)
    def interrupt_a_subscribe(self, chosen, qos, option, replays, interruptions):
        name, topic_filter = chosen
        if replays and topic_filter in fleet.FILTERS[fleet.VIEWER]:
            name = fleet.VIEWER
        self.be_online(name)
        is_possible = name == fleet.VIEWER or option == "with-offset"
        self.do("send_subscribe", name, topic_filter, qos, option if is_possible else None)
        self.interrupt(name, interruptions)

    @rule(chosen=FILTERS, progress=PROGRESS)
    def unsubscribe(self, chosen, progress):
        self.be_online(chosen[0])
        self.do("unsubscribe", *chosen)
        self.go_on(progress)

    @rule(covered=one_of(*fleet.COVERED), widens=st.booleans(), qos=QOS, window=one_of(1, 3), between=INTERRUPTIONS)
    def exchange_a_filter_with_a_backlog(self, covered, widens, qos, window, between):
        name, new, old = covered if widens else (covered[0], covered[2], covered[1])
        self.be_online(name)
        self.do("subscribe", name, old, qos)
        self.do("unsubscribe", name, new)
        self.do("drop", name)
        self.do("publish", topics_of(covered[1])[:8], qos, 2)
        self.do("connect", name, window)
        self.do("subscribe", name, new, qos)
        self.interrupt(name, between[:1])
        self.be_online(name)
        self.do("unsubscribe", name, old)
        self.interrupt(name, between[1:])

    @rule(
        covered=one_of(*fleet.COVERED),
        qos=QOS,
        window=one_of(1, 3, 100),
        narrow_steps=st.lists(one_of("subscribe", "unsubscribe", "drain", "read", "crash", "restart"), max_size=4),
        progress=PROGRESS,
    )
    def pause_a_wide_filter(self, covered, qos, window, narrow_steps, progress):
        name, wide, narrow = covered
        arguments = {
            "subscribe": (name, narrow, qos),
            "unsubscribe": (name, narrow),
            "drain": (name,),
            "read": (name, 2),
        }
        self.do("connect", name, window)
        self.do("subscribe", name, wide, qos)
        self.do("deny", ("subscribe", wide, name, narrow))
        for step in narrow_steps:
            self.do("publish", topics_of(narrow)[:2] + topics_of(wide)[-2:], qos)
            self.go_on(progress)
            self.do(step, *arguments.get(step, ()))
            if not self.simulation.ledger.online(name):
                self.do("connect", name, window)
        self.do("deny")
        self.go_on(progress)

    @rule(qos=QOS, progress=PROGRESS)
    def publish_on_new_topics(self, qos, progress):
        self.do("publish_on_new_topics", qos)
        self.go_on(progress)

    @rule(step=CHANGES, delay=one_of(*fleet.OTHER_DELAYS), qos=QOS, retain=st.booleans(), progress=PROGRESS)
    def change_a_delay(self, step, delay, qos, retain, progress):
        topics = [*fleet.LATE, "jobs/new"]
        self.do("publish", topics, qos, 1, retain)
        self.go_on(progress)
        self.do("delay", step, *delay)
        self.do("publish", topics, qos, 1, retain)
        self.go_on(progress)

    @rule(denials=DENIALS, progress=PROGRESS)
    def change_permissions(self, denials, progress):
        self.do("deny", *denials)
        self.go_on(progress)

    @rule(seconds=one_of(1.1, 0.2, 6, fleet.RETENTION_S + 1), times=one_of(0, 1, 4), progress=PROGRESS)
    def wait(self, seconds, times, progress):
        self.pass_time(*[seconds] * times)
        self.do("wait", seconds)
        self.go_on(progress)

    @rule(topic=TOPIC, progress=PROGRESS)
    def trim(self, topic, progress):
        self.do("trim", topic)
        self.go_on(progress)

    @rule(step=CHANGES, moves=MOVES, qos=QOS, retain=st.booleans(), progress=PROGRESS)
    def move_topics(self, step, moves, qos, retain, progress):
        topics = [*(topic for name, _ in moves for topic in topics_of(name)), "all"]
        self.do("publish", topics, qos, 1, retain)
        self.go_on(progress)
        self.do("move", step, *moves)
        self.do("publish", topics, qos, 1, retain)
        self.go_on(progress)

    @rule(stop=STOPS, progress=PROGRESS)
    def stop(self, stop, progress):
        self.do(stop)
        self.go_on(progress)

    @rule(step=one_of("drain", "balance"))
    def check(self, step):
        self.do(step)

    @rule(sensor=one_of(("door", 0), ("lamp", 2), ("pump", 1)), rounds=one_of(1, 2, 1, 3), is_new=st.booleans())
    def publish_between_a_read_and_its_use(self, sensor, rounds, is_new):
        name, number = sensor
        if is_new:
            self.start_clean(name, 5, 1)
        self.be_online(name)
        self.do("drain", name)
        self.do("drop", name)
        self.do("publish", [fleet.COMMANDS[number - 1]])
        self.do("restart")
        self.do("connect", name)
        self.do("run", *ROUND * rounds)
        self.do("publish", [fleet.COMMANDS[number]])
        self.do("run", "commit")
        self.do("drain", name)

    @rule(stop=STOPS, topics=st.permutations(fleet.COMMANDS), name=NAMES)
    def publish_in_the_middle_of_reads(self, stop, topics, name):
        self.do("publish", topics[:1])
        self.do("restart")  # a clean stop moves the message to a segment
        self.do(stop)
        self.do("publish_during_reads", topics * 3)
        self.do("connect", name)
        self.do("replay", topics[0])
        self.do("run", "empty_cache")
        for topic in topics:
            self.do("replay", topic)

    @rule(workers=st.permutations(fleet.WORKERS), topic=one_of(*fleet.JOBS), qos=QOS, stop=one_of("crash", "restart"))
    def replace_a_busy_worker(self, workers, topic, qos, stop):
        for name in workers:
            self.be_online(name)
            self.do("subscribe", name, fleet.SHARE, qos)
        self.do("drain", *workers)
        self.do("publish", [topic], qos, 6)
        self.do("settle")
        self.do("read", workers[1], 3)
        self.do("drop", workers[0])
        self.do("settle")
        self.do(stop)
        self.start_clean(workers[0], 5, qos)
        self.do("settle")

    @rule(
        workers=st.permutations(fleet.WORKERS),
        levels=st.lists(QOS, min_size=1, max_size=2),
        unsubscribes=st.booleans(),
        between=INTERRUPTIONS,
        progress=PROGRESS,
    )
    def grow_and_shrink_the_group(self, workers, levels, unsubscribes, between, progress):
        self.be_online(workers[0])
        self.do("subscribe", workers[0], fleet.SHARE, max(levels))
        for qos in levels:
            self.do("publish", fleet.JOBS[:2], qos, 13)
        for name in workers[1:]:
            self.go_on(progress)
            self.be_online(name)
            self.do("subscribe", name, fleet.SHARE, max(levels))
            self.do("read", name, 3)
        self.do("settle")
        self.interrupt(workers[0], between[:1])
        for name in workers[:2]:
            if unsubscribes:
                self.do("unsubscribe", name, fleet.SHARE)
            self.do("drop", name, 2)
            self.go_on(progress)
        self.be_online(workers[2])
        self.do("drain", workers[2])

    @rule(step=CHANGES, is_named=st.booleans(), qos=QOS, progress=PROGRESS)
    def edit_the_name_of_the_group(self, step, is_named, qos, progress):
        self.do("publish", list(fleet.JOBS), qos)
        self.go_on(progress)
        self.do("name", step, is_named)
        self.do("publish", list(fleet.JOBS), qos)
        self.go_on(progress)

    @rule(step=CHANGES, workers=st.permutations(fleet.WORKERS), qos=QOS, between=INTERRUPTIONS, progress=PROGRESS)
    def scale_a_named_group_to_zero(self, step, workers, qos, between, progress):
        self.do("name", step, True)
        self.do("publish", list(fleet.JOBS), qos, 2)
        for name in workers:
            self.go_on(progress)
            self.do("begin", name, 5)
        self.do("publish", list(fleet.JOBS), qos, 2)
        self.do("publish_on_new_topics", qos)
        self.interrupt(workers[0], between)
        self.be_online(workers[0])
        self.do("subscribe", workers[0], fleet.SHARE, qos)
        self.go_on(progress)

    @rule(
        name=one_of(*fleet.WORKERS),
        qos=QOS,
        window=one_of(1, 3, 100),
        orders=st.lists(ORDERS, min_size=1, max_size=3),
        between=INTERRUPTIONS,
        progress=PROGRESS,
    )
    def skip_and_seek_in_the_group(self, name, qos, window, orders, between, progress):
        self.do("connect", name, window)
        self.do("subscribe", name, fleet.SHARE, qos)
        self.do("publish", list(fleet.JOBS), qos, 3)
        for order, interruption in zip(orders, between * 3, strict=False):
            self.go_on(progress)
            self.do(*order)
            self.interrupt(name, [interruption])

    @rule(denial=one_of(*fleet.DENIALS[:2]), qos=QOS, names=st.permutations(["archive", fleet.VIEWER]))
    def read_the_same_messages_with_other_permissions(self, denial, qos, names):
        self.do("deny", denial)
        for name in names:
            self.do("begin", name, 5)
            self.do("subscribe", name, "fleet/#", qos, "replay-from" if name == fleet.VIEWER else None)
            self.do("drop", name)
        self.do("publish", list(fleet.COMMANDS), qos, 6)
        for name in names:
            self.do("connect", name)
        self.do("drain", *names)


@pytest.mark.parametrize("seed", seeds(50))
def test_every_message_is_delivered_or_reported_as_missed(seed):
    # The first example of a seed is always the simplest one, and most after the second are near copies of it.
    settings = hypothesis.settings(
        max_examples=2,
        stateful_step_count=RULES_PER_RUN,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    try:
        run_state_machine_as_test(hypothesis.seed(seed)(Delivery), settings=settings)
    except RunFailed as failure:
        simulation, error = failure.args
    else:
        return
    pytest.fail(trace.describe(*trace.shorten(simulation, error)), pytrace=False)
