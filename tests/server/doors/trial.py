"""The steps of one round: admit the visitors, show that their doors are open, revoke, and try the doors again."""

import contextlib

from tests.harness.broker_process import wait_until
from tests.server.doors import office
from tests.server.doors.attempts import Target
from tests.server.doors.entrances import ENTRANCES, EarlierWill, NewConnection, WaitingCommand, is_connected, log_in
from tests.server.doors.limits import stays_open
from tests.server.doors.site import COMMAND, RELOAD, RESTART


def admit(site, accounts, visitors):
    accounts.write()
    site.reload()
    for visitor in visitors:
        visitor.enrol()


def entrances_of(visitor, kinds, the_office):
    topic = f"written/office/{visitor.name}/stored"
    stored = topic, *the_office.store(topic)
    return [
        kind(visitor, node, Target(the_office, f"{visitor.name}-{kind.__name__}-{number}", visitor.name, *stored))
        for number, node in enumerate(visitor.site.nodes)
        for kind in kinds
        if kind is not WaitingCommand or visitor.user == visitor.name  # the topic has that name
    ]


def kinds_of_entrances(site, *, restarts):
    if not restarts:
        return ENTRANCES
    # While a cluster stops, a node that still has the old rules may rightly publish the wills of another.
    return [kind for kind in ENTRANCES if kind.outlasts_restart and not (site.is_cluster and kind is EarlierWill)]


def doors(revocation, entrance, attempts):
    """Return the names of some doors of an entrance."""
    node = entrance.visitor.site.nodes.index(entrance.node)
    place = f"{type(entrance.visitor).__name__}, {revocation.name}, node {node}, {type(entrance).__name__}"
    return {f"{place}: {attempt}" for attempt in attempts}


def wait_for_closing(revocation, entrance):
    if revocation.locks_out and not stays_open(revocation, entrance) and not isinstance(entrance, EarlierWill):
        wait_until(lambda: not any(map(is_connected, entrance.held)))


def try_doors(site, how, pairs, accounts, request):
    """Take the access of each pair's visitor away, and check that only the doors of `limits.py` are still open."""
    visitors = [(revocation, login(site, accounts)) for login, revocation in pairs]
    spared = dict.fromkeys(login for login, revocation in pairs if revocation.spares_others)
    neighbours = [login(site, accounts) for login in spared]
    admit(site, accounts, [visitor for _, visitor in visitors] + neighbours)
    the_office = office.Office(site)
    take_restarts = any(revocation.restarts for _, revocation in pairs)
    restarts = how == RESTART or take_restarts
    kinds = kinds_of_entrances(site, restarts=restarts)
    tried = [(revocation, one) for revocation, visitor in visitors for one in entrances_of(visitor, kinds, the_office)]

    for revocation, entrance in tried:
        entrance.prepare()
        assert doors(revocation, entrance, entrance.try_attempts()) == doors(revocation, entrance, entrance.attempts)
        entrance.prepare()
    bystanders = [log_in(one.dial(site.nodes[-1]), one.name, **one.credentials) for one in neighbours]

    for revocation, visitor in visitors:
        if revocation.undo is not None:
            request.addfinalizer(lambda undo=revocation.undo, visitor=visitor: undo(visitor))
        revocation.take(visitor)
    accounts.write()
    if take_restarts and how == RELOAD:
        site.try_reload()  # it may refuse to drop the name of a stored user
    else:
        site.apply(how)
    if restarts:
        the_office.connect()

    with contextlib.suppress(AssertionError):  # the comparison below names the doors
        for revocation, entrance in tried:
            if revocation.may_lag or (site.is_cluster and how == COMMAND):
                wait_for_closing(revocation, entrance)
    still_open, limits = set(), set()
    for revocation, entrance in tried:
        still_open |= doors(revocation, entrance, entrance.try_attempts())
        if stays_open(revocation, entrance):
            limits |= doors(revocation, entrance, entrance.attempts)
    count = sum(len(entrance.attempts) for _, entrance in tried)
    request.node.user_properties += [("doors", count), ("wrong", sorted(still_open ^ limits))]  # for --junitxml
    assert still_open == limits

    assert restarts or all(map(is_connected, bystanders))
    for neighbour in neighbours:
        for entrance in entrances_of(neighbour, [NewConnection], the_office):
            assert entrance.try_attempts() == set(entrance.attempts), type(neighbour).__name__
