"""Divide the pairs of a login and a revocation into rounds. A round is one test, with one reload or restart.

On a standalone broker, each pair has a reload or command of its own, so that no other edit can close its doors. Restarts
and clusters cost more time, so pairs share them.
"""

from collections import defaultdict

import pytest

from tests.server.doors.revocations import REVOCATIONS
from tests.server.doors.site import RESTART, SITES, is_sampled


def _name_of_round(site, how, login, revocation):
    if site == "single" and how != RESTART:
        return f"{revocation.name}-{login.__name__}"
    may_share = how == RESTART and revocation.spares_others and not revocation.restarts
    what = "several" if may_share else revocation.name
    return f"{what}-{login.__name__ if login.is_alone else 'together'}"


def rounds_of(logins):
    """Return the parameters `site`, `how` and `pairs` of each round."""
    rounds = defaultdict(list)
    for site in SITES:
        for revocation in REVOCATIONS:
            for how in revocation.ways:
                for login in [one for one in revocation.logins if one in logins]:
                    if is_sampled(site, how) and not revocation.samples(login):
                        continue
                    name = _name_of_round(site, how, login, revocation)
                    rounds[f"{site}-{how}-{name}", site, how].append((login, revocation))
    return [pytest.param(site, how, pairs, id=name) for (name, site, how), pairs in rounds.items()]
