"""The API refuses a query parameter that would have no effect, and the manual and the examples send none."""

import re
from urllib.parse import parse_qsl

import pytest

from highway.server.http import application  # noqa: F401  it fills PATHS
from highway.server.http.openapi import PATHS
from tests.harness.broker_process import ROOT, BrokerProcess
from tests.harness.http import request


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    with BrokerProcess(tmp_path_factory.mktemp("parameters")) as broker:
        yield broker.data / "admin.sock"


@pytest.mark.parametrize(
    ("path", "detail"),
    [
        ("history?topic=a&to=1h", "parameter 'to' is unknown: did you mean until?"),
        ("values?topic=a&colour=red", "parameter 'colour' is unknown: this route takes topic"),
        ("status?verbose", "parameter 'verbose' is unknown: this route takes none"),
        ("values?topic=a&topic=b", "parameter 'topic' has several values: give only one"),
        ("alarms?current=1", "parameter 'current' must be true or false"),
        ("logs/a?name=b", "parameter 'name' differs from the name in the path: write - there"),
    ],
)
def test_the_refusal_says_what_to_do(admin, path, detail):
    answer = request(admin, f"/api/v1/{path}")
    assert (answer.status, answer.json()["detail"]) == (400, detail)


@pytest.mark.parametrize(
    "path",
    [
        "/api/v1/status?_=1797570000000",
        "/api/v1/values?topic=a&topic=a",
        "/api/v1/sessions?online=&",
        "/metrics?target=broker",
        "/livez?probe=1",
        "/readyz?probe=1",
        "/?utm_source=mail",
        "/dashboard/app.js?v=2",
    ],
)
def test_harmless_parameters_are_accepted(admin, path):
    assert request(admin, path).status == 200


def test_an_unknown_route_is_not_blamed_on_its_parameters(admin):
    assert request(admin, "/api/v1/histroy?topic=a").status == 404


def test_a_refused_request_changes_nothing(admin):
    def publish(parameters):
        status = request(admin, f"/api/v1/publish?topic=door&retain=true{parameters}", method="POST", body=b"1").status
        return status, request(admin, "/api/v1/retained?topic=door").json()["total"]

    assert publish("&qso=0") == (400, 0)
    assert publish("") == (204, 1)


def test_the_manual_and_the_examples_send_only_known_parameters():
    files = [ROOT / "README.md", *ROOT.glob("docs/*.md"), *ROOT.glob("highway/**/README.md")]
    files += [file for file in ROOT.glob("examples/**/*") if file.suffix in (".md", ".py", ".js", ".json", ".yaml")]
    urls = {url for file in files for url in re.findall(r"(/api/v1/[^\s?`]+)\?([^\s`'\"]+)", file.read_text("utf-8"))}
    assert len(urls) > 10
    for path, query in urls:
        (operations,) = [found for name, found in PATHS.items() if re.fullmatch(re.sub(r"{\w+}", "[^/]+", name), path)]
        known = {parameter["name"] for operation in operations.values() for parameter in operation["parameters"]}
        assert dict(parse_qsl(query, keep_blank_values=True)).keys() <= known, (path, query)
