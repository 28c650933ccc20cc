"""Scenarios that leave coroutines of the broker waiting. Each returns the client whose connection then ends.

test_waits.py finds out by itself where a scenario waits. For a new `await` in a compiled module, add one here.
"""

from dataclasses import replace
from functools import partial

from highway.broker.access.authentication import Identity
from highway.broker.access.token_bucket import Rate
from highway.broker.peers import Peers
from highway.broker.turns import STEP_ITEMS, TURN_S
from highway.foundations.coroutines import run, wait_for
from highway.mqtt.publish import MAX_ALIASED_TOPIC_BYTES
from tests.broker.harness import SMALL, BrokerHarness
from tests.broker.permissions import TopicAuthoriser, observer_with
from tests.harness import packets
from tests.harness.authenticator import EveryoneAuthenticator
from tests.harness.clock import ManualClock

SCENARIOS = {}
WILL = ("gone", b"", 1, False)
SUBSCRIBE = packets.subscribe(1, ("a", 1))
PUBLISH = packets.publish("a", b"", qos=1, packet_id=1)


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def ignore(*_):
    pass


class BusyClock(ManualClock):
    """While `is_busy`, each piece of work takes a whole turn."""

    is_busy = False

    def monotonic(self):
        if self.is_busy:
            self.advance(2 * TURN_S)
        return super().monotonic()


class Site(BrokerHarness):
    """A broker whose surroundings answer only after `release`."""

    def __init__(self, directory):
        self.held = []
        self.plugin = TopicAuthoriser()
        super().__init__(directory, clock=BusyClock(), storage=replace(SMALL, memory_budget=1024 * 1024))

    def configure(self, **settings):
        self.broker.reconfigure(replace(self.settings, **settings))

    def log_in_as(self, identity, *, is_slow=False):
        """Give every further client this identity."""

        def authenticate(_, done):
            if is_slow:
                self.held.append(partial(done, identity))
            else:
                done(identity)

        authenticator = self.broker.admission.authenticator = EveryoneAuthenticator()
        authenticator.authenticate = authenticate
        return authenticator

    def ask_plugin(self):
        self.log_in_as(Identity(observer=observer_with(self.plugin)))

    def join_cluster(self, answers=0):
        self.broker.core.peers = SlowPeers(self.held, answers)

    def arrive(self, **options):
        return self.unsettled(packets.connect("c", clean=False, **options))

    def release(self):
        """Let every late answer come, and go on as a plain broker."""
        self.clock.is_busy = False
        self.broker.core.peers = Peers()
        self.broker.reconfigure(self.settings)
        self.log_in_as(Identity())
        while self.held:
            self.held.pop()()
        self.plugin.answer(self)
        self.advance(120)


class SlowPeers(Peers):
    """Other nodes, which fall silent after some answers."""

    may_take_sessions = may_publish = True

    def __init__(self, held, answers):
        self._held = held
        self._answers = answers

    async def take_client(self, *_):
        await self.wait_for_sessions()

    async def wait_for_sessions(self):
        self._answers -= 1
        if self._answers < 0:
            await wait_for(self._held.append)


# CONNECT


@scenario
def login_is_delayed(site):
    client = site.unsettled(packets.connect("c")[:1])
    client.client.delay_login(site.held.append)
    client.feed(packets.connect("c")[1:])
    return client


@scenario
def password_is_checked(site):
    site.log_in_as(Identity(), is_slow=True)
    return site.arrive()


@scenario
def client_reconnects_too_often(site):
    site.configure(reconnect_rate=Rate(1, 60))
    site.connect("c").drop()
    return site.arrive()


@scenario
def session_is_at_another_node(site):
    site.join_cluster()
    return site.arrive()


@scenario
def session_has_moved_during_a_takeover(site):
    site.connect("c")
    site.join_cluster(answers=1)
    return site.arrive()


@scenario
def older_connection_awaits_a_plugin(site):
    plugin_decides_about_a_message(site)
    return site.arrive()


@scenario
def older_connection_awaits_its_rate(site):
    site.configure(publish_bytes=Rate(len(PUBLISH), 60))
    site.connect("c").send(PUBLISH * 5)
    return site.arrive()


@scenario
def older_connection_has_more_packets(site):
    older = client_publishes_too_fast(site)
    older.link.go_on = lambda: older.feed_once(b"")  # one turn, as the server does it
    site.clock.is_busy = True
    return site.arrive()


@scenario
def plugin_decides_about_a_will(site):
    site.ask_plugin()
    return site.arrive(will=WILL)


@scenario
def session_has_moved_during_that_decision(site):
    site.join_cluster(answers=1)
    client = plugin_decides_about_a_will(site)
    site.plugin.answer(site)
    return client


@scenario
def session_is_stored(site):
    return site.arrive(will=WILL)


# PUBLISH


@scenario
def client_publishes_too_fast(site):
    site.configure(publish_rate=Rate(1, 60))
    return site.connect("c").send(PUBLISH * 5)


@scenario
def plugin_decides_about_a_message(site):
    site.ask_plugin()
    return site.connect("c").send(PUBLISH)


@scenario
def storage_is_behind(site):
    client = site.connect("c")
    while not site.storage.is_behind:
        client.feed(packets.publish("a", bytes(100_000)))
    client.feed(packets.publish("a" * (MAX_ALIASED_TOPIC_BYTES + 1), bytes(100_000)))
    return client


# SUBSCRIBE


@scenario
def plugin_decides_about_a_filter(site):
    site.ask_plugin()
    return site.connect("c").send(SUBSCRIBE)


@scenario
def end_of_a_delayed_log_is_unknown(site):
    site.change_entries("other", delay_ms=60_000)
    site.restart()
    site.connect("p").send(PUBLISH)
    site.settle = lambda: None  # so the next start hasn't read the log yet
    site.restart()
    del site.settle
    return site.unsettled(packets.connect("c") + SUBSCRIBE)


@scenario
def earlier_messages_are_stored_in_a_cluster(site):
    client = site.connect("c")
    site.join_cluster()
    client.feed(PUBLISH + SUBSCRIBE)
    return client


@scenario
def filters_take_several_turns(site):
    client = site.connect("c", clean=False)
    site.clock.is_busy = True
    client.feed(packets.subscribe(1, ("a", 1), ("b", 1)))
    return client


# Work for many clients


def client_of_a_removed_user(site):
    authenticator = site.log_in_as(Identity("ann", "ann", by_password=True, is_stored=True))
    client = site.connect("c", clean=False)
    authenticator.may_know = lambda *_, **__: False
    return client


@scenario
def clients_of_a_removed_user_are_checked(site):
    client = client_of_a_removed_user(site)
    site.clock.is_busy = True
    run(site.broker.admission.disconnect_removed({"ann"}))
    return client


@scenario
def sessions_of_a_removed_user_are_loaded(site):
    client = client_of_a_removed_user(site)
    site.join_cluster()
    run(site.broker.admission.disconnect_removed({"ann"}))
    return client


@scenario
def sessions_of_a_removed_user_are_ended(site):
    client = sessions_of_a_removed_user_are_loaded(site)
    site.clock.is_busy = True
    site.held.pop()()
    return client


@scenario
def inherited_sessions_of_a_removed_user_are_ended(site):
    site.storage.is_shared = True
    run(site.broker.admission.disconnect_removed({"ann"}))
    site.storage.is_shared = False
    client = client_of_a_removed_user(site)
    site.clock.is_busy = True
    run(site.broker.admission.end_inherited_sessions())
    return client


@scenario
def wills_are_due(site):
    site.connect5("c", will=WILL, will_properties={"will_delay_interval": 1}, session_expiry_interval=60).drop()
    site.clock.advance(1)
    site.scheduler.turn()
    return site.unsettled(packets.connect("d"))


@scenario
def wills_take_several_turns(site):
    client = wills_are_due(site)
    site.clock.is_busy = True
    site.scheduler.turn()
    return client


@scenario
def statistics_take_several_turns(site):
    client = site.connect("c").send(packets.subscribe(1, ("$SYS/#", 0)))
    site.clock.advance(site.settings.sys_interval_s)
    site.clock.is_busy = True
    site.scheduler.turn()
    return client


@scenario
def node_leaves_its_cluster(site):
    site.connect("first")
    client = site.connect("c")
    site.clock.is_busy = True
    run(site.broker.clients.close_in_steps())
    return client


@scenario
def positions_of_many_subscribers_are_read(site):
    clients = [site.unsettled(packets.connect(f"c{number}") + SUBSCRIBE) for number in range(STEP_ITEMS)]
    site.settle()
    feed = site.broker.logs.feeds["other"]
    [subscribers] = site.broker.router.filters.in_log(feed)
    site.broker.core.lookups.run(site, partial(subscribers.for_each_position, feed, ignore), ignore)
    site.clock.is_busy = True
    site.scheduler.turn()
    return clients[0]
