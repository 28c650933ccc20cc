"""Choose the steps of a `Site` from a seed. As in `model.rules`, each run uses only some of them."""

from contextlib import closing
from random import Random

from tests.broker.model.choices import BOOLEANS, dictionaries, either, lists, one_of, some_of, tuples
from tests.broker.model.site import layout
from tests.broker.model.site.devices import STUBBORN
from tests.broker.model.site.programs import FORMS
from tests.broker.model.site.publishers import BAD_PACKETS
from tests.broker.model.site.sessions import PROFILES
from tests.broker.model.site.site import Site

STEPS_PER_RUN = 30
# The values that a run may give to fields of `BrokerSettings`. Each run sets only a few, and has the other defaults.
KEYS = {
    "session_expiry_ms": (100_000,),
    "max_sessions": (2, 4),
    "max_retained": (2,),
    "max_retained_bytes": (500,),
    "will_grace_ms": (2000,),
    "write_buffer_bytes": (100,),
    "publish_rate": (3,),
    "publish_bytes": (500,),
    "new_topics": (2,),
    "reconnect_rate": (2,),
    "catchup_bytes": (400,),
    "acl_denied_closes": (True,),
    "acl_grants_wide": (True,),
}


def _keys(random):
    chosen = {name: random.choice(KEYS[name]) for name in random.sample(list(KEYS), random.randint(0, 4))}
    return chosen | {"max_idle_sessions_per_user": 1} if "max_sessions" in chosen else chosen


CONFIGURATIONS = {"keys": _keys, "events": one_of(False, False, True), "plugins": one_of(False, False, False, True)}
SETUPS = dictionaries(
    {
        **CONFIGURATIONS,
        "turn_filters": one_of(None, 1),
        "loop_writes": BOOLEANS,
        "segment_bytes": one_of(1 << 20, 400, 150),  # the least is more than a segment's header, as in a real broker
        "cache_bytes": one_of(0, 1 << 20),
        "flush_records": one_of(1, 1000),
    }
)


def step(name, *choices):
    return lambda random: [tuples(one_of(name), *choices)(random)]


def in_turn(*rules):
    return lambda random: [one for rule in rules for one in rule(random)]


TOPIC = one_of(*layout.TOPICS)
TOPICS = lists(TOPIC, min_size=1, max_size=5)
PLACE = one_of(0, 1, 2)
HOW = one_of("reload", "reload", "reload", "reload", "restart", "kill")
ENTRY_KEYS = {
    "durability": one_of("FAST", "BALANCED", "SAFE"),
    "cleanup": one_of("keep", "delete", "delete", "compact"),
    "max_logs": one_of(0, 0, 0, 1, 100, 100),
}
ENTRY = one_of(*layout.FILTERS), one_of(*layout.LOGS), *ENTRY_KEYS.values()
DEVICE = one_of("door", "pump", STUBBORN)
SUBSCRIBER = one_of(*[name for name, profile in PROFILES.items() if profile.topic_filter != layout.SHARE])
WORKER = one_of(*[name for name, profile in PROFILES.items() if profile.topic_filter == layout.SHARE])

PUBLISH = step(
    "publish", TOPICS, one_of("plain", "plain", "large"), one_of(1, 1, 2), one_of(None, "durability", "ack-offsets")
)
NEAR_PACKET_LIMIT = step("publish_near_packet_limit", TOPICS, one_of(-4, -3, -2, -1, 0, 1), one_of(1, 1, 2))
RETAIN = step("publish", TOPICS, one_of("retained", "retained", "large", "deletion"))
SYNC = step("wait", one_of(1.1), one_of(1.1))
# Until retention has emptied the logs, or also removed the single-topic logs.
AGE = either(*(step("wait", *map(one_of, (layout.RETENTION_S + 1, *[31] * rounds, 1.1))) for rounds in (2, 6)))
STOP = either(
    step("stop", one_of("restart", "kill")),
    step("stop", one_of("power cut"), one_of("NOTHING", "NOTHING", "SUBSET", "TORN", "EVERYTHING")),
)
# Longer than the short expiry of a device, or than a retention and `session_expiry`.
LONG_STOP = step("stop", one_of("restart", "kill"), one_of("NOTHING"), one_of(2, 2, 120))
ADD_ENTRY = step("add_entry", HOW, PLACE, *ENTRY)
UNDO = step("undo_edit", HOW)
EDIT = either(
    ADD_ENTRY,
    ADD_ENTRY,
    step("remove_entry", HOW, PLACE),
    UNDO,
    either(*(step("change_entry", HOW, PLACE, one_of(key), value) for key, value in ENTRY_KEYS.items())),
)
FILL = step("fill_disk", one_of("now", "next"), BOOLEANS)
WILL = one_of(0, 0, 3), one_of(0, 1), one_of(0, 0, 1, 100)  # its delay, the QoS of "online", the session's expiry
CONNECT = step("device_connects", DEVICE, BOOLEANS, *WILL)
DOOR_RETURNS = step("device_connects", one_of("door"), one_of(True), *WILL)
LEAVE = step("device_leaves", DEVICE, one_of("lost", "disconnect", "disconnect", "error", "keepalive"))
RESUME = step("resume", TOPIC, one_of(*FORMS))
UNTIL = one_of("latest", "past", "soon")
EXPORT = step(
    "export",
    one_of(*layout.FILTERS, *layout.TOPICS),
    one_of(*FORMS),
    UNTIL,
    one_of("reads", "reads", "stalls", "unsubscribes"),
    one_of(None, None, 2),
)
NUMBER = step("publish_numbered", TOPICS, one_of("all", "topic", "log", "log"))
RESEND = step("resend_numbered", one_of(1, 2, 4))
SUBSCRIBE_AND_PUBLISH = step(
    "subscribe_and_publish",
    some_of(layout.FILTERS, min_size=1, max_size=3),
    TOPICS,
    one_of("plain", "retained", "retained"),
    one_of(0, 1, 3),
    one_of(1, 1, 100),
)
IMPORT = step("import_history", one_of(*layout.FILTERS[:3]), one_of("reads", "reconnects", "leaves"))
BOX_DEVICE = one_of(*layout.BOX_DEVICES)
MAILBOXES = step("place_mailboxes", HOW, one_of(*layout.BOX_LOGS), ENTRY_KEYS["durability"], one_of("keep", "delete"))
COMMAND = step("command", lists(one_of(*layout.BOX_TOPICS), min_size=1, max_size=4), one_of(1, 1, 2))
WITHDRAW = step("withdraw", BOX_DEVICE)
WAKE = step("device_wakes", BOX_DEVICE, one_of(4, 5), BOOLEANS, one_of(True, True, False))

# Random steps seldom move a topic that has a history, so some rules do just that.
ALL_TOPICS = one_of(list(layout.TOPICS))
PUBLISH_ON_ALL = step("publish", ALL_TOPICS, one_of("plain", "retained"))
NUMBER_ALL = step("publish_numbered", ALL_TOPICS, one_of("log"))
MOVE = step("add_entry", HOW, one_of(0), *ENTRY)
MOVE_TO_OWN_LOGS = step("add_entry", HOW, one_of(0), *ENTRY[:3], one_of("delete"), one_of(1, 100, 100))
OVERFLOW = step("add_entry", HOW, one_of(0), *ENTRY[:4], one_of(1))
MAKE_ROOM = either(step("change_entry", HOW, one_of(0), one_of("max_logs"), one_of(100)), AGE)
SLEEP = in_turn(
    SYNC, step("subscriber_returns", one_of("valve")), step("subscriber_leaves", one_of("valve"), one_of("disconnect"))
)
AFTER_MOVES = [
    in_turn(MOVE_TO_OWN_LOGS, SLEEP, PUBLISH_ON_ALL, either(MOVE, OVERFLOW, OVERFLOW), PUBLISH_ON_ALL, UNDO),
    in_turn(OVERFLOW, PUBLISH_ON_ALL, MAKE_ROOM, AGE, either(STOP, EDIT), PUBLISH_ON_ALL),
    in_turn(MOVE, NUMBER, NUMBER_ALL, MOVE, NUMBER_ALL, RESEND),
    in_turn(MOVE_TO_OWN_LOGS, PUBLISH_ON_ALL, AGE, either(MOVE, MOVE, EDIT), PUBLISH_ON_ALL),
    in_turn(step("publish", ALL_TOPICS, one_of("retained")), MOVE_TO_OWN_LOGS, SUBSCRIBE_AND_PUBLISH),
    in_turn(PUBLISH_ON_ALL, MOVE, PUBLISH, PUBLISH, step("export", TOPIC, one_of(*FORMS), UNTIL, one_of("reads"))),
]


def _comes_and_goes(names):
    returns = step("subscriber_returns", names)
    leaves = step("subscriber_leaves", names, one_of("lost", "disconnect"))
    return [returns, returns, leaves, PUBLISH, NEAR_PACKET_LIMIT, step("subscriber_publishes", names, TOPICS)]


# A run takes some of these groups of rules.
GROUPS = (
    [EDIT] * 3,
    [EDIT, step("reject_unmatched", HOW, BOOLEANS)],
    [FILL, step("free_disk"), step("free_disk")],
    [STOP, in_turn(SYNC, STOP), LONG_STOP],
    [step("wait", one_of(1.1, 6)), AGE, AGE],
    [RETAIN, in_turn(RETAIN, step("look_at_retained", one_of(0, 0, 1, 2)))],
    [NUMBER, NUMBER, RESEND],
    [CONNECT, CONNECT, LEAVE],
    [in_turn(DOOR_RETURNS, SYNC, either(STOP, LONG_STOP), either(DOOR_RETURNS, step("wait", one_of(1.1, 6))))],
    [in_turn(CONNECT, FILL, CONNECT, LEAVE, CONNECT, step("free_disk"), CONNECT)],
    [PUBLISH, RESUME, RESUME, step("fetch", one_of(1, 3, 10))],
    [in_turn(PUBLISH, RESUME, PUBLISH, either(EDIT, AGE), either(EDIT, AGE), PUBLISH)],
    [PUBLISH, EXPORT, in_turn(EXPORT, SYNC, STOP), step("exporter_returns")],
    [step("publish_and_be_refused", TOPICS, one_of(*BAD_PACKETS), one_of(4, 5), one_of(1, 1, 2))],
    [RETAIN, SUBSCRIBE_AND_PUBLISH],
    [in_turn(PUBLISH, IMPORT)],
    [in_turn(MAILBOXES, COMMAND), COMMAND, COMMAND, WAKE, WAKE, step("device_sleeps", BOX_DEVICE), WITHDRAW],
    AFTER_MOVES,
    AFTER_MOVES,
    _comes_and_goes(SUBSCRIBER),
    [*_comes_and_goes(WORKER), step("name_group", HOW, one_of(True, True, False))],
)


def run(seed):
    """Take the steps of a seed; return the site, and its error or None."""
    return run_with(Site, GROUPS, SETUPS, seed)


def run_with(site_type, groups, setups, seed):
    random = Random(seed)
    rules = [rule for group in random.sample(groups, random.randint(3, 8)) for rule in group]
    with closing(site_type(hash_seed=seed, **setups(random))) as site:
        try:
            for _ in range(random.randint(0, 3)):
                site.do("add_entry", "reload", 0, *tuples(*ENTRY)(random))
            while len(site.steps) < STEPS_PER_RUN:
                for one in random.choice(rules)(random):
                    site.do(*one)
            site.do("balance")
        except Exception as error:  # noqa: BLE001  it is returned
            return site, error
    return site, None
