"""Listing and searching the stored users: `GET /api/v1/users` and `highway users --stored`."""

import asyncio
import json

import pytest

from highway.cli.steps import stored_users
from highway.server.http.lists.stored_users import UserSearch
from tests.harness.access import SiteBroker, ask_users
from tests.harness.commands import highway
from tests.harness.customers import auth_in, change, create, sell


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("owners")
    with SiteBroker(folder, auth=auth_in(folder)) as broker:
        create(broker, dora=['say "Ü"', "a=b"], ben=["pump-20", "pump-3"], anna=["pump-1", "pump-2"], carl=[])
        create(broker, **{"pump-2": []})
        change(broker, {"name": "ben", "add": {"role": ["support", "pump-2"]}})
        yield broker
        assert not broker.lines("Traceback|ERROR")


def names_of(site, **query):
    return [user["name"] for user in ask_users(site, "GET users", **query).json()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "names"),
    [
        ({}, ["anna", "ben", "carl", "dora", "pump-2"]),
        ({"claim": "devices", "value": "pump-2"}, ["anna"]),
        ({"claim": "devices", "value": "PUMP-2"}, []),
        ({"value": "pump-2"}, ["anna", "ben"]),
        ({"value": 'say "Ü"'}, ["dora"]),
        ({"value": "devices"}, []),
        ({"value": ""}, []),
        ({"claim": "role"}, ["ben"]),
        ({"search": "PUMP-2"}, ["anna", "ben", "pump-2"]),
        ({"search": '"ü'}, ["dora"]),
        ({"search": "secrets"}, []),
        ({"search": "pump-2", "claim": "role"}, ["ben"]),
        ({"skip": "1", "limit": "2"}, ["ben", "carl"]),
        ({"skip": "3"}, ["dora", "pump-2"]),
    ],
)
def test_users_are_selected_by_claim_value_or_text(site, query, names):
    assert names_of(site, **query) == names


def test_a_page_has_the_number_of_all_matches(site):
    answer = ask_users(site, "GET users", search="pump", limit="1")
    assert [user["claims"] for user in answer.json()] == [{"devices": ["pump-1", "pump-2"]}]
    assert answer.headers["Highway-Total"] == "3"


def test_the_search_follows_a_resale(site):
    sell(site, "pump-3", "ben", "carl")
    after = names_of(site, value="pump-3")
    sell(site, "pump-3", "carl", "ben")
    assert after == ["carl"]


def test_a_mistyped_claim_is_refused_unless_a_user_still_has_it(site):
    answer = ask_users(site, "GET users", claim="device", value="pump-2")
    assert answer.status == 400
    assert "doesn't list 'device'; it has devices, role" in answer.json()["detail"]
    site.reload(auth=auth_in(site.directory, stored_claims=["devices"]))
    found = names_of(site, claim="role", value="support")
    site.reload(auth=auth_in(site.directory))
    assert found == ["ben"]


@pytest.mark.parametrize("ensure_ascii", [False, True])
def test_a_value_is_found_however_its_record_is_escaped(ensure_ascii):
    record = json.dumps({"claims": {"devices": {"pümp": 0}}}, ensure_ascii=ensure_ascii).encode()
    assert asyncio.run(UserSearch(value="pümp").names_in([("anna", record)])) == ["anna"]


def test_the_command_shows_claims_and_finds_an_owner(site):
    heading, anna, ben, carl, *_ = site.run("users", "--stored").out.decode().splitlines()
    assert heading.split() == ["USER", "SINCE", "SECRET", "CLAIMS"]
    assert anna.endswith("current  devices=pump-1,pump-2")
    assert ben.endswith("devices=pump-20,pump-3 role=pump-2,support")
    assert carl.endswith("current  -")
    assert site.run("users", "--claim", "devices=pump-2", "--stored").out.decode().splitlines()[1].startswith("anna")
    assert json.loads(site.run("users", "--stored", "--claim", "devices=a=b", "--json").out)["user"] == "dora"


def test_the_command_needs_all_given_values(site):
    ran = site.run("users", "--stored", "--claim", "devices=pump-2", "--claim", "role=support")
    assert (ran.code, ran.out, ran.err) == (0, b"", "no stored user has devices=pump-2 and role=support\n")


def test_the_command_shortens_a_long_claim_but_shows_the_wanted_value():
    claims = {"devices": [f"p{number}" for number in range(9)]}
    assert stored_users._claims_cell(claims, {"devices": ["p8"]}) == "devices=p8,p0,p1,p2,p3 (and 4 more)"


@pytest.mark.parametrize("words", ["--stored --claim pump-2", "--claim devices=pump-2 --file passwd"])
def test_the_command_refuses_a_wrong_search(site, words):
    assert highway("users", *words.split()).code == 2
