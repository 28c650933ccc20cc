"""The exported functions and classes take the arguments that they took in each release."""

from dataclasses import replace

import pytest

from highway.broker.access.authorisation import AclRule, Right
from highway.broker.settings import BrokerSettings
from tests.releases.recorded import COMMITS, RELEASES, added_by
from tests.releases.signatures import differences, parse, problems, signatures

pytestmark = pytest.mark.smoke


@pytest.mark.parametrize("release", [one for one in COMMITS if (RELEASES / one / "signatures.txt").exists()])
def test_every_call_that_a_release_added_still_fits(release):
    lines = sorted(added_by(release, "signatures.txt"))
    found = [f"{line}: {problem}" for line in lines for problem in problems(line)]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("old", "new", "reasons"),
    [
        ("(a)", "(a=..., b=..., *more, c=..., **others)", []),
        ("(a, /, *, b, c)", "(renamed, c, b)", []),
        ("(a, b=...)", "(a)", ["b is missing"]),
        ("(a, b)", "(b, a)", ["a is not argument 1", "b is not argument 2"]),
        ("(a, b)", "(a, *, b)", ["b is not argument 2"]),
        ("(a=...)", "(a=..., /)", ["a is missing"]),
        ("(a=...)", "(a)", ["a has no default"]),
        ("(a)", "(a, *, b)", ["b is new and has no default"]),
        ("(*more)", "(a=..., *more)", ["a takes a value of *more"]),
        ("(**others)", "()", ["**others is missing"]),
    ],
)
def test_only_additions_to_the_arguments_are_allowed(old, new, reasons):
    assert list(differences(parse(old), parse(new))) == reasons


@pytest.mark.parametrize(
    "line",
    [
        "highway.Gone()",
        "highway.broker.settings.Gone",
        "highway.Broker(gone)",
        "highway.Broker.gone",
        "highway.Broker.port()",
        "highway.Broker.start()",
    ],
)
def test_a_line_that_no_longer_holds_is_reported(line):
    assert problems(line)


def test_the_listing_includes_the_types_in_exported_signatures():
    lines = {line.removeprefix("highway.broker.access.authorisation.") for line in signatures()}
    assert {"AclRule.rights", "Permission.FETCH", "RuleIndex"} <= lines


def test_an_access_rule_has_its_permissions_under_both_names():
    some, every = frozenset([Right.PUBLISH]), frozenset(Right)
    rule = AclRule(allow=True, rights=some, topic_filter=b"a")
    assert {rule, AclRule(allow=True, permissions=some, topic_filter=b"a")} == {AclRule(True, some, b"a")}
    assert replace(rule, rights=every).permissions == replace(rule, permissions=every).rights == every
    assert BrokerSettings(acl=(rule,)).rules.rights_of(None, "sensor").may(Right.PUBLISH, b"a")
    with pytest.raises(TypeError, match="permissions"):
        AclRule(allow=True, topic_filter=b"a")
