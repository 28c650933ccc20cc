"""Choose the steps of an `UntunedSite` from a seed."""

from contextlib import closing
from random import Random

from tests.broker.model.choices import BOOLEANS, dictionaries, either, lists, one_of, some_of
from tests.broker.model.site.rules import SYNC, in_turn, step
from tests.broker.model.untuned import layout, sizes
from tests.broker.model.untuned.promises import COPIES
from tests.broker.model.untuned.publishers import PREFIXES
from tests.broker.model.untuned.site import UntunedSite

STEPS_PER_RUN = 40
MAX_MESSAGES = 3000  # a run that has published so many ends early, which bounds its CPU time
MAX_FRAMES = 300  # likewise
FILES = {
    "entries": some_of(("plant", "jobs"), max_size=2),
    "command_life_days": one_of(2, 7, 30),
    "is_named": BOOLEANS,
}
SPACES = {"spare_kib": one_of(None, None, *sizes.SPARE_KIB), "has_room": one_of(True, True, True, False)}
SETUPS = dictionaries(
    FILES | SPACES | {"has_backups": BOOLEANS, "loop_writes": BOOLEANS, "cache_bytes": one_of(0, 1 << 20)}
)

QOS = one_of(0, 1, 1, 2)
READER, WORKER, DEVICE = (one_of(*clients) for clients in (layout.READERS, layout.WORKERS, layout.FIRMWARE))
FEW = one_of(0, 1, 2, 5)
FLOOD = one_of(*[COPIES + 50] * 5, 2 * COPIES)


def _publish(topics, times=None):
    if times:
        return step("publish", lists(one_of(*topics), min_size=1, max_size=1), QOS, times)
    return step("publish", lists(one_of(*topics), min_size=1, max_size=4), QOS, one_of(1, 1, 5))


def _of_one(client, *steps):
    """Return a rule in which one client takes several steps. Each is a name and further choices, or a rule."""

    def rule(random):
        name = one_of(client(random))
        return in_turn(*(one if callable(one) else step(one[0], name, *one[1:]) for one in steps))(random)

    return rule


# The days lie on both sides of each limit, and some are just inside it.
DAYS = one_of(0.5, 1.5, 3, 6.9, 8, 8, 15, 29, 45, 89, 100)
HOW = one_of("restart", "kill")
QUIET = either(step("pass_days", DAYS), step("pass_days", DAYS), step("stay_down", HOW, DAYS))
BUSY = step("busy_days", one_of(1, 2), one_of(3, 12, sizes.MOST_FRAMES))
AWAY = either(*[QUIET] * 5, BUSY)
STOP = either(step("stop", HOW), in_turn(SYNC, step("stop", HOW)))
READ, JOB, COMMAND = map(_publish, (layout.READINGS, layout.JOBS, layout.COMMANDS))
VISIT = step("reader_visits", READER)
ALL_SUBSCRIBE = in_turn(*(step("reader_visits", one_of(name)) for name in layout.READERS))
CRASH = _of_one(WORKER, ("worker_starts",), JOB, ("worker_works", FEW), ("worker_crashes",))
ALL_JOBS = step("all_jobs_are_done", WORKER)
APPLY = one_of("reload", "reload", "reload", "restart", "kill")
NAME = step("name_group", APPLY)
EDIT = step("add_entry", APPLY, one_of("plant", "shed", "jobs"))
NAME_WHILE_WORKING = _of_one(WORKER, JOB, ("worker_works",), NAME, JOB, ("worker_crashes",), ALL_JOBS)
ALL_CRASH = in_turn(*(step("worker_crashes", one_of(name)) for name in layout.WORKERS))
RUN = step("firmware_runs", DEVICE)
RELAY = step(
    "relay",
    one_of(*layout.READINGS),
    one_of(*PREFIXES),
    lists(one_of(*layout.COMMANDS, *layout.SETPOINTS), min_size=1, max_size=3),
)

# A run takes some of these groups of rules.
GROUPS = (
    [READ, VISIT, step("reader_visits", READER, FEW), in_turn(READ, AWAY, VISIT)],
    [in_turn(_publish(layout.READINGS, FLOOD), READ, AWAY, ALL_SUBSCRIBE), VISIT],
    [JOB, CRASH, step("worker_starts", WORKER), step("worker_crashes", WORKER), in_turn(CRASH, ALL_JOBS)],
    [in_turn(CRASH, JOB, NAME, CRASH), NAME_WHILE_WORKING, NAME_WHILE_WORKING],
    [in_turn(ALL_CRASH, JOB, AWAY, ALL_JOBS)],
    [in_turn(either(JOB, JOB, CRASH, _publish(layout.JOBS, FLOOD)), AWAY, ALL_JOBS), step("worker_works", WORKER, FEW)],
    [COMMAND, RUN, _of_one(DEVICE, COMMAND, ("firmware_runs", FEW), ("link_dies",), ("firmware_runs",))],
    [_of_one(DEVICE, ("firmware_connects",), COMMAND, ("link_dies",)), in_turn(COMMAND, AWAY, RUN)],
    [RELAY, in_turn(RELAY, either(RUN, VISIT))],
    [STOP, STOP, AWAY],
)
# Every run has an absence that outlasts a time limit and the size limit. Most of its messages get no copies.
ABSENCE = in_turn(
    step("publish", one_of([*layout.READINGS, *layout.JOBS]), one_of(0, 0, 0, 1)),
    step("pass_days", one_of(8, 15, 45)),
    either(STOP, EDIT, READ),
    step("busy_days", one_of(*[1] * 9, 2, 3, 9), one_of(sizes.MOST_FRAMES)),
    either(VISIT, ALL_JOBS),
)


def run(seed):
    """Take the steps of a seed; return the site, and its error or None."""
    return run_with(UntunedSite, GROUPS, SETUPS, seed)


def _take(site, steps):
    for one in steps:
        site.do(*one)


def _go_on(site, rules, random, until_step):
    publishers, messages = site.parts["publishers"], site.records.messages
    while len(site.steps) < until_step and len(messages) < MAX_MESSAGES and publishers.frames < MAX_FRAMES:
        _take(site, random.choice(rules)(random))


def run_with(site_type, groups, setups, seed):
    random = Random(seed)
    rules = [rule for group in random.sample(groups, random.randint(3, 6)) for rule in group]
    with closing(site_type(hash_seed=seed, **setups(random))) as site:
        try:
            for name in random.sample(list(layout.READERS), random.randint(1, 3)):
                site.do("reader_visits", name)
            if not site.harness.file.is_named:
                _take(site, either(NAME_WHILE_WORKING, CRASH, JOB)(random))
            _go_on(site, rules, random, random.randrange(STEPS_PER_RUN - 10))
            _take(site, ABSENCE(random))
            _go_on(site, rules, random, STEPS_PER_RUN)
            site.do("balance")
        except Exception as error:  # noqa: BLE001  it is returned
            return site, error
    return site, None
