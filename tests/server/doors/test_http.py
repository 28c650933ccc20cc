"""After each revocation, an HTTP caller has only the routes of its new role, and no stream. See ../README.md."""

import contextlib

import pytest

from tests.server.doors.callers import REVOCATIONS, Caller
from tests.server.doors.routes import READ, ROUTES, is_served, routes_of
from tests.server.doors.site import RELOAD, SITES, is_sampled
from tests.server.doors.streams import STREAMS

pytestmark = pytest.mark.slow


def cases():
    for site in SITES:
        for revocation in REVOCATIONS:
            for how in revocation.ways:
                sample = () if revocation.is_variant else revocation.callers[:1]
                for name in sample if is_sampled(site, how) else revocation.callers:
                    yield pytest.param(
                        site, how, revocation, name, id=f"{site}-{how}-{revocation.take.__name__}-{name}"
                    )


def open_routes(site, caller):
    return {
        f"node {number}: {name}"
        for number, node in enumerate(site.nodes)
        for name in ROUTES
        if is_served(node, name, caller.headers)
    }


def routes_at_all_nodes(site, role):
    return {f"node {number}: {name}" for number in range(len(site.nodes)) for name in routes_of(role)}


def admit(site, caller):
    site.config["listeners"]["local"] = {}
    site.config["auth"]["anonymous"] = True
    if caller.key is not None and all(node.has_http for node in site.nodes):
        site.reload()
    else:
        site.restart()  # no reload opens the port, or removes the main token


@pytest.mark.sampled
@pytest.mark.parametrize(("site", "how", "revocation", "name"), list(cases()), indirect=["site"])
def test_a_revocation_closes_every_door(site, how, revocation, name, request):
    caller = Caller(site, name)
    admit(site, caller)
    kinds = STREAMS if how == RELOAD and revocation.role < READ else ()
    with contextlib.ExitStack() as stack:
        streams = {
            f"node {number}: {kind.__name__}": stack.enter_context(contextlib.closing(kind(node, caller.headers)))
            for number, node in enumerate(site.nodes)
            for kind in kinds
        }
        assert [door for door, stream in streams.items() if not stream.is_open()] == []
        before = open_routes(site, caller)
        assert before == routes_at_all_nodes(site, caller.role)

        revocation.take(caller)
        site.apply(how)

        still_open = {door for door, stream in streams.items() if stream.is_open()} | open_routes(site, caller)
    allowed = routes_at_all_nodes(site, revocation.role)
    count = len(streams) + len(before - allowed)
    request.node.user_properties += [("doors", count), ("wrong", sorted(still_open ^ allowed))]  # for --junitxml
    assert still_open == allowed
