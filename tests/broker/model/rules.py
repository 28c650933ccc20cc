"""Choose the steps of a run from its seed.

Some rules take several steps, to reach states that single steps would reach too rarely. Each run uses only some of the
rules, so that these meet often, and no other rule undoes what they build up (swarm testing).
"""

from contextlib import closing
from itertools import cycle
from random import Random

from tests.broker.model import fleet
from tests.broker.model.choices import BOOLEANS, dictionaries, either, lists, one_of, permutations, some_of, tuples
from tests.broker.model.simulation import Simulation
from tests.broker.model.stepped_broker import BOUNDS
from tests.broker.model.subscriber import OPTIONS

RULES_PER_RUN = 20
MAX_MESSAGES = 200  # a run ends sooner if it has published so many, because each check looks at all of them
RULES = []  # (method of `Delivery`, the choice of its arguments)
MAILBOX_RULES = []  # only for the runs that have mailboxes


def rule(among=RULES, **choices):
    def register(method):
        among.append((method, dictionaries(choices)))
        return method

    return register


class Dice(Random):
    """The random numbers of a run. Most rules choose among only some of the clients, which makes a run cheaper."""

    def __init__(self, seed):
        super().__init__(seed)
        self.clients = self.sample(list(fleet.FILTERS), self.choice((1, 2, 3, 4, len(fleet.FILTERS))))

    def client(self):
        return self.choice(self.clients)

    def client_and_filter(self):
        name = self.client()
        return name, self.choice(fleet.FILTERS[name])


def topics_of(topic_filter):
    return [topic for topic in fleet.TOPICS if fleet.matches(topic_filter, topic)]


ROUND = ("turn", "run_jobs", "finish_jobs", "commit")
NAMES = Dice.client
FILTERS = Dice.client_and_filter
TOPIC = one_of(*fleet.TOPICS)
TOPICS = lists(TOPIC, min_size=1, max_size=6)
QOS = one_of(1, 2, 0, 1)
VERSIONS = one_of(5, 4)
STOPS = one_of("restart", "crash", "restart", "crash", "reboot")
CHANGES = one_of("reload", "reload", "restart", "crash")
MOVES = some_of(fleet.MOVES, max_size=3)
DENIALS = some_of(fleet.DENIALS, max_size=4)
OFFSETS = one_of(None, None, "with-offset")
ORDERS = one_of(
    *(("skip_job", place) for place in (None, 1, -1)), *(("seek", to) for to in ("earliest", "latest", "-2"))
)
CONNECTIONS = tuples(one_of(100, 1, 3), one_of(0, 2), BOOLEANS)  # the arguments of `Simulation.connect`
# How far the broker gets before the next rule; None: until it has nothing to do.
PROGRESS = either(one_of(None), lists(one_of(*ROUND, "finish_last_job"), max_size=8))
# What happens while a client waits for an answer, each after some single steps of the broker.
INTERRUPTIONS = lists(
    tuples(
        one_of(0, 1, 2, 3, 5),
        either(
            tuples(one_of("publish"), TOPICS, QOS),
            tuples(one_of("publish_on_new_topics"), QOS),
            lambda random: ("move", "reload", *MOVES(random)),
            lambda random: ("deny", *DENIALS(random)),
            tuples(one_of("name"), one_of("reload"), BOOLEANS),
            one_of(("drop",), ("send_connect",), ("crash",), ("restart",), ("wait", 4)),
        ),
    ),
    min_size=1,
    max_size=3,
)
SETUPS = dictionaries(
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
        "size_limit": one_of(None, None, 500, 1000),
        "built_in_retention": BOOLEANS,
        "mailboxes": BOOLEANS,
        "receipts": one_of(True, True, False),
        "prefixed_worker": BOOLEANS,
        "mailbox_name": one_of("%c", "%u"),
        "mailbox_qos": one_of(0, 1),
        "mailbox_full": one_of("close", "drop"),
        "mailbox_bytes": one_of(None, None, 5000, 12_000),
    }
)
# A client's MQTT version, and the QoS and number of its first subscriptions.
BEGINNINGS = tuples(VERSIONS, QOS, one_of(2, 1, 4, 7))
UPGRADED = either(one_of((), fleet.LOGS), some_of(fleet.LOGS, max_size=5))
POWER_CUTS = tuples(one_of("cut_power"), one_of("NOTHING", "NOTHING", "SUBSET", "TORN", "ENTRIES_WITHOUT_DATA"))
ENDINGS = either(tuples(STOPS), POWER_CUTS)
GROUP_KEYS = tuples(one_of(True, True, False), one_of(None, 1, 2, 2, 3))  # `ordered` and `max_deliveries`
FAILING_READS = one_of(1, 2, 3, 1000)
DEVICES = one_of("valve", fleet.PERSISTENT_DEVICE)
BOX_TOPICS = lists(one_of(*fleet.BOX_TOPICS), min_size=1, max_size=5)
MIXED_TOPICS = lists(either(one_of(*fleet.BOX_TOPICS), one_of(*fleet.BROADCASTS)), min_size=2, max_size=7)
# The arguments of `Simulation.wake` after the name: QoS, MQTT version, window, and which of its filters it takes.
WAKES = tuples(QOS, VERSIONS, one_of(100, 1, 2), one_of(0, 0, 1))
# What happens to commands that wait or are in flight.
MISHAPS = either(
    ENDINGS,
    tuples(one_of("withdraw"), one_of(*fleet.BOX_TOPICS)),
    lambda random: ("deny", *some_of(fleet.BOX_DENIALS, max_size=2)(random)),
    lambda random: ("move", "reload", *MOVES(random)),
    tuples(one_of("pass_time"), one_of(1.1, 6, 40)),
    one_of(("settle",), ("wake", "stranger"), ("flood", "box/valve/fw")),
)


def run(seed):
    """Take the steps of a seed; return the simulation, and its error or None."""
    random = Dice(seed)
    chosen = random.sample(RULES, random.randint(4, len(RULES)))
    with closing(Simulation(hash_seed=seed, **SETUPS(random))) as simulation:
        if simulation.harness.size_limit:
            chosen += [one for one in RULES if one[0] is Delivery.flood_the_log_of_a_sleeper] * 2
        if simulation.harness.has_mailboxes:
            chosen += MAILBOX_RULES * max(1, len(chosen) // 12)
        delivery = Delivery(simulation)
        try:
            delivery.start({name: BEGINNINGS(random) for name in random.clients}, is_named=BOOLEANS(random))
            for method, arguments in random.choices(chosen, k=RULES_PER_RUN):
                if len(simulation.ledger.published) < MAX_MESSAGES:
                    method(delivery, **arguments(random))
            simulation.do("balance")
        except Exception as error:  # noqa: BLE001  it is returned
            return simulation, error
    return simulation, None


class Delivery:
    def __init__(self, simulation):
        self.simulation = simulation
        self.do = simulation.do

    def go_on(self, progress):
        if progress is None:
            self.do("settle")
        elif progress:
            self.do("run", *progress)

    def have_session(self, name):
        if name != fleet.TEMP and name not in self.simulation.ledger.subscribers:
            self.start_clean(name, 5, 1)

    def be_online(self, name):
        self.have_session(name)
        if not self.simulation.ledger.online(name):
            self.do("connect", name)
            if name == fleet.TEMP:
                self.do("subscribe", name, fleet.SHARE, 2)

    def interrupt(self, name, interruptions):
        for count, step in interruptions:
            self.do("advance", count)
            self.do(*step, *[name] * (step[0] in ("drop", "send_connect")))

    def start(self, clients, is_named):
        self.do("name", "reload", is_named)
        for name, (version, qos, count) in clients.items():
            self.do("begin", name, version)
            for topic_filter in fleet.FILTERS[name][:count]:
                self.do("subscribe", name, topic_filter, qos)
        self.do("drain")

    @rule(topics=TOPICS, qos=QOS, retain=BOOLEANS, progress=PROGRESS)
    def publish(self, topics, qos, retain, progress):
        self.do("publish", topics, qos, 1, retain)
        self.go_on(progress)

    @rule(topics=lists(TOPIC, min_size=1, max_size=2), qos=QOS, times=one_of(8, 35), progress=PROGRESS)
    def publish_a_burst(self, topics, qos, times, progress):
        self.do("publish", topics, qos, times)
        self.go_on(progress)

    @rule(messages=lists(tuples(TOPIC, QOS, BOOLEANS), min_size=3, max_size=8))
    def publish_one_after_the_other(self, messages):
        for topic, qos, retain in messages:
            self.do("publish", [topic], qos, 1, retain)
            self.do("run", "commit")
            self.do("wait", 0.002)

    @rule(names=lists(NAMES, min_size=1, max_size=4), connection=CONNECTIONS, progress=PROGRESS)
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
        expiries_s=lists(one_of(2, 30, 0), min_size=1, max_size=3),
        seconds=one_of(6, 1.1, 40),
        between=INTERRUPTIONS,
        connection=CONNECTIONS,
    )
    def cut_the_power_of_a_client(self, chosen, qos, expiries_s, seconds, between, connection):
        """The client says no DISCONNECT, so the broker goes on sending until the next connection takes over."""
        name, topic_filter = chosen
        self.be_online(name)
        self.do("subscribe", name, topic_filter, qos)
        self.do("drain", name)
        for expiry_s in expiries_s:
            self.do("publish", topics_of(topic_filter)[:2], qos, 1, False, expiry_s)
        self.do("settle")
        self.interrupt(name, between[:1])
        self.do("pass_time", seconds)
        self.do("connect", name, *connection)
        self.do("settle")

    @rule(topics=TOPICS, qos=QOS, expiry_s=one_of(2, 30), progress=PROGRESS)
    def publish_with_an_expiry(self, topics, qos, expiry_s, progress):
        self.do("publish", topics, qos, 1, False, expiry_s)
        self.go_on(progress)

    @rule(
        chosen=FILTERS,
        qos=QOS,
        retain=BOOLEANS,
        expiries_s=tuples(one_of(5, 30), one_of(0, 0, 2, 100)),  # of the entries, and of the publisher
        steps=tuples(CHANGES, CHANGES),
        lasting=lists(one_of(*fleet.LOGS), max_size=1),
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
        self.do("pass_time", seconds)
        self.do("connect", name, 100, 0, retain)
        self.do("settle")

    @rule(name=NAMES, version=VERSIONS, qos=QOS)
    def start_clean(self, name, version, qos):
        self.do("begin", name, version)
        self.do("subscribe", name, fleet.FILTERS[name][0], qos)

    @rule(names=lists(NAMES, min_size=1, max_size=9), count=one_of(1, 2, 100), progress=PROGRESS)
    def read(self, names, count, progress):
        for name in names:
            self.do("read", name, count)
        self.go_on(progress)

    @rule(name=NAMES, step=one_of("congest", "relieve", "drain"))
    def change_the_link(self, name, step):
        self.be_online(name)
        self.do(step, name)
        self.do("publish", topics_of(fleet.FILTERS[name][0])[:2])
        self.do("settle")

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

    @rule(chosen=FILTERS, qos=QOS, option=one_of(*OPTIONS), replays=BOOLEANS, interruptions=INTERRUPTIONS)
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

    @rule(covered=one_of(*fleet.COVERED), widens=BOOLEANS, qos=QOS, window=one_of(1, 3), between=INTERRUPTIONS)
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
        narrow_steps=lists(one_of("subscribe", "unsubscribe", "drain", "read", "crash", "restart"), max_size=4),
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
        self.have_session(name)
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

    @rule(step=CHANGES, delay=one_of(*fleet.OTHER_DELAYS), qos=QOS, retain=BOOLEANS, progress=PROGRESS)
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
        self.do("pass_time", *[seconds] * times)
        self.do("wait", seconds)
        self.go_on(progress)

    @rule(topic=TOPIC, progress=PROGRESS)
    def trim(self, topic, progress):
        self.do("trim", topic)
        self.go_on(progress)

    @rule(step=CHANGES, moves=MOVES, qos=QOS, retain=BOOLEANS, progress=PROGRESS)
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

    @rule(
        chosen=FILTERS,
        qos=QOS,
        rounds=lists(PROGRESS, min_size=1, max_size=3),
        seconds=one_of(0, 0.2, 1.1),
        cut=POWER_CUTS,
    )
    def cut_the_power_during_delivery(self, chosen, qos, rounds, seconds, cut):
        name, topic_filter = chosen
        self.be_online(name)
        self.do("subscribe", name, topic_filter, qos)
        self.do("sync_sessions")
        for progress in rounds:
            self.do("read", name, 4)
            self.do("wait", seconds)
            self.do("publish", topics_of(topic_filter)[-3:], qos)
            self.go_on(progress)
        self.do(*cut)

    @rule(
        topics=lists(TOPIC, min_size=1, max_size=3),
        qos=one_of(2, 1, 2),
        rounds=lists(PROGRESS, max_size=3),
        ending=either(ENDINGS, ENDINGS, one_of(("meter_drops",))),
    )
    def resend_as_a_persistent_publisher(self, topics, qos, rounds, ending):
        self.do("meter_publishes", [])
        if ending[0] == "cut_power":
            self.do("sync_sessions")
        self.do("meter_publishes", topics, qos)
        for progress in rounds:
            self.do("meter_reads")
            self.go_on(progress)
        self.do(*ending)
        self.do("meter_publishes", topics[:1], qos)

    @rule(
        chosen=FILTERS,
        qos=one_of(1, 2),
        is_silent=BOOLEANS,
        levels=lists(QOS, min_size=1, max_size=4),
        before=either(one_of(("settle",), ("restart",)), tuples(STOPS)),
        failures=either(one_of(0), one_of(0), FAILING_READS),
        count=one_of(5, 10, 15, 20, 25, 30, 40),
        meanwhile=either(one_of(("settle",), ("send_connect",)), ENDINGS),
        returns=BOOLEANS,
    )
    def flood_the_log_of_a_sleeper(
        self, *, chosen, qos, is_silent, levels, before, failures, count, meanwhile, returns
    ):
        """A silent client keeps its connection, so some of its messages are in flight when retention deletes them."""
        name, topic_filter = chosen
        self.be_online(name)
        self.do("subscribe", name, topic_filter, qos)
        if not is_silent:
            self.do("drop", name)
        for level in levels:
            self.do("publish", (topics_of(topic_filter) * 4)[:4], level)
            self.do("settle")
        self.do("flood", topics_of(topic_filter)[0])
        self.do("sync_sessions")
        self.do(*before)
        self.do("wait", fleet.RETENTION_S // 2 + 1)
        if failures:
            self.do("begin_deletion")
        self.do("fail_reads", failures)
        self.interrupt(name, [(count, meanwhile)])
        self.do("pass_time", 0, 1.1, 2.1, 4.1)
        self.do("heal_reads")
        if returns:
            self.be_online(name)
            self.do("drain", name)

    @rule(name=NAMES, topics=TOPICS, qos=QOS, stop=STOPS, failures=FAILING_READS, progress=PROGRESS)
    def return_while_reads_fail(self, name, topics, qos, stop, failures, progress):
        self.do("drop", name)
        self.do("publish", topics + topics_of(fleet.FILTERS[name][0])[:2], qos)
        self.do(stop)
        self.do("fail_reads", failures)
        self.do("send_connect", name)
        self.go_on(progress)

    @rule(chosen=FILTERS, qos=QOS, step=CHANGES, logs=UPGRADED, sleeps=BOOLEANS, progress=PROGRESS)
    def change_min_qos(self, chosen, qos, step, logs, sleeps, progress):
        name, topic_filter = chosen
        self.be_online(name)
        self.do("subscribe", name, topic_filter, qos)
        if sleeps:
            self.do("drop", name)
        self.do("publish", topics_of(topic_filter)[:3], 0)
        self.go_on(progress)
        self.do("upgrade", step, *logs)
        self.do("publish", topics_of(topic_filter)[:3], 0, 3)
        self.go_on(progress)
        self.do("drop", name)

    @rule(step=one_of("drain", "balance"))
    def check(self, step):
        self.do(step)

    @rule(sensor=one_of(("door", 0), ("lamp", 2), ("pump", 1)), rounds=one_of(1, 2, 1, 3), is_new=BOOLEANS)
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

    @rule(stop=STOPS, topics=permutations(fleet.COMMANDS), name=NAMES)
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

    @rule(workers=permutations(fleet.WORKERS), topic=one_of(*fleet.JOBS), qos=QOS, stop=one_of("crash", "restart"))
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
        workers=permutations(fleet.WORKERS),
        levels=lists(QOS, min_size=1, max_size=2),
        unsubscribes=BOOLEANS,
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

    @rule(step=CHANGES, is_named=BOOLEANS, qos=QOS, progress=PROGRESS)
    def edit_the_name_of_the_group(self, step, is_named, qos, progress):
        self.do("publish", list(fleet.JOBS), qos)
        self.go_on(progress)
        self.do("name", step, is_named)
        self.do("publish", list(fleet.JOBS), qos)
        self.go_on(progress)

    @rule(step=CHANGES, workers=permutations(fleet.WORKERS), qos=QOS, between=INTERRUPTIONS, progress=PROGRESS)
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
        orders=lists(ORDERS, min_size=1, max_size=3),
        between=INTERRUPTIONS,
        progress=PROGRESS,
    )
    def skip_and_seek_in_the_group(self, name, qos, window, orders, between, progress):
        self.have_session(name)
        self.do("connect", name, window)
        self.do("subscribe", name, fleet.SHARE, qos)
        self.do("publish", list(fleet.JOBS), qos, 3)
        for order, interruption in zip(orders, between * 3, strict=False):
            self.go_on(progress)
            self.do(*order)
            self.interrupt(name, [interruption])

    @rule(step=CHANGES, keys=GROUP_KEYS, name=one_of(*fleet.WORKERS), qos=QOS, between=INTERRUPTIONS, progress=PROGRESS)
    def configure_a_busy_group(self, step, keys, name, qos, between, progress):
        self.be_online(name)
        self.do("subscribe", name, fleet.SHARE, qos)
        self.do("publish", list(fleet.JOBS), qos, 2)
        self.do("configure_group", step, *keys)
        for interruption in between:
            self.do("publish", list(fleet.JOBS), qos)
            self.be_online(name)
            self.go_on(progress)
            self.do("read", name, 2)
            self.interrupt(name, [interruption])

    @rule(
        keys=GROUP_KEYS,
        workers=some_of(fleet.WORKERS, min_size=1, max_size=3),
        events=lists(
            tuples(one_of("drop", "drop", "drop", "read", "ping"), one_of(0, 0, 1.1, 31)), min_size=2, max_size=7
        ),
    )
    def crash_workers_at_their_jobs(self, keys, workers, events):
        self.do("configure_group", "reload", *keys)
        for name in workers:
            self.be_online(name)
            self.do("subscribe", name, fleet.SHARE, 1)
        self.do("publish", list(fleet.JOBS), 1, 2)
        for name, (step, seconds) in zip(cycle(workers), events):
            self.be_online(name)
            self.do("pass_time", seconds)
            self.do(step, name, *[2] * (step == "read"))

    @rule(denial=one_of(*fleet.DENIALS[:2]), qos=QOS, names=permutations(["archive", fleet.VIEWER]))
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

    @rule(names=permutations(["north", "south"]), qos=QOS, times=one_of(1, 1, 12), sleeps=BOOLEANS, progress=PROGRESS)
    def use_the_same_topics_in_two_tenants(self, names, qos, times, sleeps, progress):
        for name in names:
            self.be_online(name)
            self.do("subscribe", name, fleet.FILTERS[name][0], qos)
            if sleeps:
                self.do("drop", name)
        for name in names:
            self.do("tenant_publishes", name, [fleet.PREFIXES[name] + level for level in ("cmd", "set")], qos, times)
            self.go_on(progress)

    @rule(MAILBOX_RULES, topics=BOX_TOPICS, qos=QOS, expiry_s=one_of(0, 0, 2, 30), progress=PROGRESS, mishap=MISHAPS)
    def send_commands(self, topics, qos, expiry_s, progress, mishap):
        self.do("command", topics, qos, expiry_s)
        self.go_on(progress)
        self.do(*mishap)

    @rule(
        MAILBOX_RULES,
        name=DEVICES,
        wake=WAKES,
        topics=tuples(BOX_TOPICS, BOX_TOPICS),
        progress=tuples(PROGRESS, PROGRESS),
        answer=one_of(("device_reads", 1), ("device_reads", 100), ("device_refuses",), ("device_pings",)),
        mishap=MISHAPS,
        drops=BOOLEANS,
    )
    def wake_a_device(self, *, name, wake, topics, progress, answer, mishap, drops):
        """A device that doesn't drop its connection has gone to sleep with it open."""
        self.do("command", topics[0])
        self.go_on(progress[0])
        self.do("wake", name, *wake)
        self.go_on(progress[1])
        self.do(answer[0], name, *answer[1:])
        self.do("command", topics[1])
        self.go_on(progress[0])
        self.do(*mishap)
        if drops:
            self.do("device_drops", name)

    @rule(MAILBOX_RULES, name=DEVICES, wakes=lists(WAKES, min_size=1, max_size=5), drains=BOOLEANS)
    def restart_a_device_again_and_again(self, name, wakes, drains):
        for wake in wakes:
            self.do("wake", name, *wake)
            self.do("settle")
        if drains:
            self.do("drain_device", name)

    @rule(MAILBOX_RULES, steps=tuples(CHANGES, CHANGES), topics=BOX_TOPICS, name=DEVICES, wake=WAKES, progress=PROGRESS)
    def mistype_the_mailbox(self, steps, topics, name, wake, progress):
        self.do("command", topics)
        self.do("mailbox_key", steps[0], False)
        self.do("wake", name, *wake)
        self.go_on(progress)
        self.do("mailbox_key", steps[1], True)
        self.do("drain_device", name)

    @rule(
        MAILBOX_RULES,
        name=DEVICES,
        wakes=tuples(WAKES, WAKES),
        topics=tuples(MIXED_TOPICS, MIXED_TOPICS, MIXED_TOPICS),
        qos=one_of(1, 1, 0),
        pause_s=one_of(0.002, 0.2),
        reads=one_of(0, 1, 3),
        drops=BOOLEANS,
        mishap=either(one_of(("settle",)), MISHAPS),
    )
    def mix_commands_and_broadcasts(self, *, name, wakes, topics, qos, pause_s, reads, drops, mishap):
        """The device reads only some packets. It gets the rest on its next connection, while further ones arrive."""
        self.do("wake", name, *wakes[0])
        self.do("send_in_turn", topics[0], qos, pause_s)
        self.do("device_reads", name, reads)
        if drops:
            self.do("device_drops", name)
        self.do("send_in_turn", topics[1], qos, pause_s)
        self.do(*mishap)
        self.do("wake", name, *wakes[1])
        self.do("send_in_turn", topics[2], qos, pause_s)
        self.do("drain_device", name)

    @rule(MAILBOX_RULES, wakes=lists(WAKES, min_size=1, max_size=4), topics=BOX_TOPICS, progress=PROGRESS)
    def leave_dead_connections(self, wakes, topics, progress):
        for wake in wakes:
            self.do("wake", "valve", *wake)
            self.do("settle")
            self.do("device_vanishes", "valve")
        self.do("command", [topic.replace(fleet.PERSISTENT_DEVICE, "valve") for topic in topics])
        for _ in wakes[: len(topics) + 1]:
            self.go_on(progress)
            self.do("reset_dead_connection")
        self.do("wake", "valve", *wakes[0])
        self.do("drain_device", "valve")

    @rule(MAILBOX_RULES, name=DEVICES, topics=lists(BOX_TOPICS, min_size=2, max_size=3), progress=PROGRESS)
    def fill_the_mailbox_of_a_dead_device(self, name, topics, progress):
        self.do("device_drops", name)
        for others in topics:
            self.do("command", [f"box/{name}/set"] * 3 + others[:2])
            self.go_on(progress)
