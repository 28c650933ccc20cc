"""What operators see of mailboxes: the routes, `highway mailbox`, metrics, a reload's plan and a restore."""

import json
import re

import pytest

from tests.harness import packets
from tests.harness.access import SiteBroker
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway, output_of
from tests.harness.http import ask
from tests.harness.raw_client5 import RawClient5
from tests.harness.staff import ask_as, http_with_staff

PLAIN_VALVES = {"topic": "valves/#", "log": "valves", "expires_after": "1d"}
VALVES = PLAIN_VALVES | {"mailbox": "valves/%c/#"}
PUMPS = {"topic": "pumps/#", "log": "pumps", "expires_after": "1d", "mailbox": "pumps/%u/#"}
TOPICS = ["valves/north/a", "pumps/anna/a", "valves/south/a", "valves/north/b"]


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    directory = tmp_path_factory.mktemp("mailbox")
    settings = {"topics": [VALVES, PUMPS], "limits": {"max_mailbox_bytes": "64KiB"}}
    with SiteBroker(directory, http=http_with_staff(directory, http_port), **settings) as running:
        yield running


@pytest.fixture
def ids(broker, get):
    """Send a command on each of TOPICS, and return their ids."""
    answers = [get(f"/api/v1/publish?topic={topic}", method="POST", body=b"open") for topic in TOPICS]
    yield [answer.headers["Highway-Command"] for answer in answers]
    assert get("/api/v1/mailbox?topic=%23", method="DELETE").status == 200


def waiting(broker):
    return [command["id"] for command in ask(broker, "mailbox")]


def metric(get, series):
    return float(re.search(rf"^highway_{re.escape(series)} (.+)", get("/metrics").body.decode(), re.MULTILINE)[1])


@pytest.mark.slow
@pytest.mark.parametrize("query", ["topic=meter/1", "topic=valves/north/a&retain=true"])
def test_a_message_that_is_no_command_gets_no_id(broker, get, query):
    answer = get(f"/api/v1/publish?{query}", method="POST", body=b"")
    assert (answer.status, answer.headers["Highway-Command"], waiting(broker)) == (204, None, [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "chosen", "total"),
    [
        ("", [0, 1, 2, 3], 4),
        ("limit=2", [0, 1], 4),
        ("topic=valves/%2B/a", [0, 2], 2),
        ("client=north", [0, 3], 2),
        ("user=north", [], 0),
        ("user=anna", [1], 1),
        ("client=north&user=anna&limit=2", [0, 1], 3),
        ("client=north&topic=%2B/%2B/b", [3], 1),
        ("id={2}", [2], 1),
        ("id={2}&topic=pumps/%23", [], 0),
        ("id=nonsense", [], 0),
    ],
)
def test_the_list_is_filtered_and_has_the_oldest_first(get, ids, query, chosen, total):
    answer = get(f"/api/v1/mailbox?{query.format(*ids)}")
    assert [(one["id"], one["topic"]) for one in answer.json()] == [(ids[index], TOPICS[index]) for index in chosen]
    assert answer.headers["Highway-Total"] == str(total)


@pytest.mark.parametrize("line", ["GET limit=x", "GET limit=-1", "GET topic=a/%23/b", "DELETE ", "DELETE id={0}"])
def test_a_bad_request_is_refused_and_withdraws_nothing(broker, get, ids, line):
    method, query = line.format(*ids).split(" ")
    assert get(f"/api/v1/mailbox?{query}", method=method).status == 400
    assert waiting(broker) == ids


def test_every_role_lists_commands_and_only_an_admin_withdraws_them(broker, http_port, ids):
    mark = len(broker.stderr)
    line = "DELETE mailbox?topic=valves/north/%23"
    for name in "wall", "nina", "read_token":
        assert len(ask_as(name, http_port, "GET mailbox").json()) == 4
        assert ask_as(name, http_port, line).status == 403
    assert ask_as("stranger", http_port, "GET mailbox").status == 401
    assert ask_as("omar", http_port, line).json() == {"withdrawn": 2, "may_have_arrived": 0}
    assert waiting(broker) == ids[1:3]
    broker.wait_for_line("change by nina: DELETE /api/v1/mailbox topic='valves/north/#' status=403", since=mark)
    broker.wait_for_line("change by omar: commands withdrawn: count=2 may_have_arrived=0", since=mark)
    broker.wait_for_line("change by omar: DELETE /api/v1/mailbox topic='valves/north/#' status=200", since=mark)


def test_the_command_lists_text_binary_and_large_payloads(broker, get, ids):
    for payload in b"\xff", b"x" * 1025, b"two\nlines\x1b[2J":
        get("/api/v1/publish?topic=valves/south/b", method="POST", body=payload)
    heading, *rows = broker.run("mailbox", "list", "valves/south/#").out.decode().splitlines()
    assert heading.split() == ["ID", "TOPIC", "AGE", "SIZE", "PAYLOAD"]
    assert rows[0].split()[:2] == [ids[2], "valves/south/a"]
    assert [row.split()[-1] for row in rows] == ["open", "(binary)", "(large)", r"two\nlines\x1b[2J"]
    listed = broker.run("mailbox", "list", "pumps/#", "--json").out
    assert ids[1].encode() in listed


def test_the_command_withdraws_only_with_apply(broker, ids):
    refused = broker.run("mailbox", "withdraw", "valves/#")
    assert refused.code == 6
    assert "nothing was withdrawn; --apply withdraws 3 commands" in refused.err
    assert broker.run("mailbox", "withdraw", "valves/#/a", "--apply").code == 2
    assert waiting(broker) == ids
    assert broker.run("mailbox", "withdraw", "valves/#", "--id", ids[0], "--apply").out == b"1 command withdrawn\n"
    assert waiting(broker) == ids[1:]


def test_the_command_says_that_a_sent_command_may_have_arrived(broker, ids):
    with broker.client("south") as device:
        device.send(packets.subscribe(1, ("valves/south/#", 1)))  # the device reads nothing, so it sends no PUBACK
        wait_until(lambda: ask(broker, f"mailbox?id={ids[2]}")[0]["client"] == "south")
    withdrawn = broker.run("mailbox", "withdraw", "valves/#", "--apply")
    assert withdrawn.out == b"3 commands withdrawn; 1 may have arrived already\n"


def test_the_metrics_count_waiting_commands_and_outcomes(broker, get, ids):
    def outcomes():
        statuses = "acknowledged", "withdrawn", "expired"
        return [metric(get, f'mailbox_outcomes_total{{status="{one}"}}') for one in statuses]

    acknowledged, withdrawn, expired = outcomes()
    assert metric(get, "mailbox_commands") == 4
    assert 4 * 600 < metric(get, "mailbox_bytes") < 4 * 700
    with broker.client("north") as device:
        device.subscribe(("valves/north/#", 0))
        device.messages(2)
        device.ping()
    get("/api/v1/mailbox?topic=pumps/%23", method="DELETE")
    assert metric(get, "mailbox_commands") == 1
    assert outcomes() == [acknowledged + 2, withdrawn + 1, expired]


def test_each_sender_notices_a_full_mailbox_and_the_refusals_are_counted(broker, get):
    topic, large = "valves/north/image", bytes(40_000)
    assert get(f"/api/v1/publish?topic={topic}", method="POST", body=large).status == 503
    with RawClient5.connected(broker.port, "modern") as sender:
        assert sender.publish(topic, large) >= 0x80
    with broker.client("old") as sender:
        sender.send(packets.publish(topic, large))
        sender.expect_closed()
    assert metric(get, 'limited_total{limit="max_mailbox_bytes"}') == 3
    (problem,) = (one for one in ask(broker, "status")["attention"] if one["kind"] == "storage")
    assert "limits.max_mailbox_bytes (64KiB) was reached" in problem["text"]


@pytest.mark.slow
def test_following_the_advice_of_a_full_mailbox_keeps_the_sender_connected(tmp_path):
    def problem():
        (text,) = (one["text"] for one in ask(broker, "status")["attention"] if one["kind"] == "storage")
        return text

    topic, large, dropping = "valves/north/image", bytes(12_000), {"mailbox_full": "drop"}
    with SiteBroker(tmp_path, topics=[VALVES, PUMPS], limits={"max_mailbox_bytes": "64KiB"}) as broker:
        with broker.client("old") as sender:
            for _ in range(2):
                sender.publish(topic, large, qos=1)
            sender.send(packets.publish(topic, large))
            sender.expect_closed()
        assert "A command was refused, because" in problem()
        assert "set `mailbox_full: drop`" in problem()

        broker.reload(topics=[VALVES | dropping, PUMPS])
        with broker.client("old") as sender:
            sender.publish(topic, large, qos=1)
            sender.ping()
        assert len(waiting(broker)) == 2
        assert "refused or dropped" in problem()
        assert "mailbox_full" in problem(), "the pumps' senders can still be disconnected"
        broker.reload(topics=[VALVES | dropping, PUMPS | dropping])
        assert "mailbox_full" not in problem()


def test_a_diff_names_the_changed_options_but_no_default(broker):
    draft = broker.directory / "draft.yaml"
    topics = [VALVES | {"mailbox_qos": 0, "mailbox_full": "drop"}, PUMPS | {"mailbox_full": "close"}]
    draft.write_text(json.dumps(json.loads(broker.config.read_text()) | {"topics": topics}))
    changes = re.findall(r"topics\..+", broker.run("config", "diff", draft).out.decode())
    assert changes == ["topics.valves.mailbox_qos: 1 -> 0", "topics.valves.mailbox_full: nothing -> drop"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topics", "lost"),
    [
        ([PLAIN_VALVES, PUMPS], {"topics.valves": "3 waiting commands"}),
        ([VALVES], {"topics.pumps": "1 waiting command"}),
        ([{"topic": "valves/north/#"}, VALVES, PUMPS], {"topics.valves": "2 waiting commands"}),
        ([VALVES | {"mailbox": "valves/%c/a"}, PUMPS], {"topics.valves": "1 waiting command"}),
        ([PUMPS, VALVES | {"log": "renamed", "mailbox": "valves/%u/#"}], {}),
    ],
)
@pytest.mark.usefixtures("ids")
def test_a_diff_counts_the_commands_that_would_lose_their_mailbox(broker, topics, lost):
    draft = broker.directory / "draft.yaml"
    draft.write_text(json.dumps(json.loads(broker.config.read_text()) | {"topics": topics}))
    printed = broker.run("config", "diff", draft).out.decode()
    assert dict(re.findall(r"(\S+): (.+) left without a mailbox", printed)) == lost


@pytest.mark.slow
@pytest.mark.usefixtures("ids")
def test_a_restore_says_how_many_commands_are_sent_again(broker, get, tmp_path):
    assert broker.run("backup", "create", tmp_path / "with").code == 0
    get("/api/v1/mailbox?topic=%23", method="DELETE")
    assert broker.run("backup", "create", tmp_path / "without").code == 0
    assert b"the backup has 4 waiting commands" in output_of("backup", "restore", tmp_path / "with", tmp_path / "a")
    assert b"waiting command" not in output_of("backup", "restore", tmp_path / "without", tmp_path / "b")
    restored = highway("backup", "restore", tmp_path / "with", tmp_path / "c", "--json")
    assert json.loads(restored.out)["waiting_commands"] == 4
