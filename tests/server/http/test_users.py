"""Users that a program makes over HTTP, and `highway users --stored`."""

import csv
import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from highway.config.auth.passwords import change_users, random_secret
from tests.harness.access import SiteBroker, add_users, ask_users, return_code
from tests.harness.broker_process import free_port
from tests.harness.commands import highway
from tests.harness.http import request

AUTH = {"password_file": "passwd"}
KEPT = "q7mzk2c9hx4tbe8wuf3rn6dvpa"
PLUGIN = {"tests.harness.plugins.OnePassword": {"word": "sesame"}}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("users")
    add_users(folder / "passwd", "office")
    add_users(folder / "own", "guest")
    listeners = {"local": {}, "own": {"auth": {"password_file": "own"}}, "same": {"auth": AUTH}}
    with SiteBroker(folder, listeners, auth=AUTH | {"plugins": PLUGIN}) as broker:
        yield broker
        assert not broker.lines("Traceback|ERROR")


def login(answer):
    assert answer.status == 200, answer.body
    return {"username": answer.json()["name"], "password": answer.json()["secret"].encode()}


def codes(broker, *logins, listener="local"):
    """Try logins at the same time, because each refusal takes a second."""

    def code(settings):
        with broker.dial(listener) as client:
            return return_code(client, **settings)

    with ThreadPoolExecutor(len(logins)) as pool:
        return list(pool.map(code, logins))


def listed(broker, name):
    return next((user for user in ask_users(broker, "GET users").json() if user["name"] == name), None)


@pytest.mark.slow
def test_a_user_logs_in_only_with_its_secret_and_only_where_the_main_file_applies(site):
    made = login(ask_users(site, "POST users", name="probe"))
    assert codes(site, made, made | {"password": b"sesame"}, {"username": "probe"}) == [0, 4, 4]
    assert codes(site, made, listener="own") == [4]
    site.wait_for_line(r"change by \(\w+\): users made: 'probe'")
    assert not site.lines(made["password"].decode())
    assert not any(made["password"] in path.read_bytes() for path in site.data.rglob("*") if path.is_file())


def test_a_user_logs_in_and_stays_at_a_listener_that_names_the_main_file_itself(site):
    made = login(ask_users(site, "POST users", name="visitor"))
    with site.dial("same") as device:
        assert return_code(device, **made) == 0
        add_users(site.directory / "own", "another-guest")
        site.reload()
        device.ping()


def test_a_removal_ends_the_connection_and_frees_the_client_id_although_a_plugin_checks_logins(site):
    made, person = login(ask_users(site, "POST users", name="stolen")), {"username": "anna", "password": b"sesame"}
    with site.client("id", clean=False, **made) as device, site.client("other", **person) as other:
        assert return_code(site.dial(), "id", **person) == 2
        assert ask_users(site, "DELETE users", name="stolen").json()["removed"] == 1
        device.expect_closed()
        other.ping()
    assert ask_users(site, "DELETE users", name="stolen").status == 404
    assert not site.client("id", clean=False, **person).session_present


def test_a_stored_user_does_not_resume_the_session_of_a_name_that_has_left_the_file(site):
    before = add_users(site.directory / "passwd", "mover")["mover"]
    site.reload()
    site.client("mover", clean=False, **before).close()
    change_users(site.directory / "passwd", {"mover": None})
    site.reload()
    with site.client("mover", clean=False, **login(ask_users(site, "POST users", name="mover"))) as device:
        assert not device.session_present


def test_the_old_secret_works_until_the_new_one_is_used(site):
    old = login(ask_users(site, "POST users", name="sleeper"))
    lost, new = (login(ask_users(site, "POST users/rotate", name="sleeper")) for _ in range(2))
    assert codes(site, old) == [0]
    assert listed(site, "sleeper")["rotating"]
    assert codes(site, new) == [0]
    assert not listed(site, "sleeper")["rotating"]
    assert codes(site, old, lost, new) == [4, 4, 0]


def test_the_old_secret_ends_at_its_time_and_the_list_still_shows_the_device(site):
    old = login(ask_users(site, "POST users", name="late"))
    ask_users(site, "POST users/rotate", name="late", old_until="2100-01-01T01:00:00+01:00")
    assert listed(site, "late")["old_until_ms"] == 4_102_444_800_000
    ask_users(site, "POST users/rotate", name="late", old_until="1h")
    assert listed(site, "late")["old_until_ms"] / 1000 == pytest.approx(time.time() + 3600, abs=60)
    assert codes(site, old) == [0]
    ask_users(site, "POST users/rotate", name="late", old_until="now")
    assert codes(site, old) == [4]
    assert listed(site, "late")["rotating"]


@pytest.mark.parametrize("name", ["a b+c&d=e%2F", "k\u00fcche/#", "<b>\"x\",'y'", "%s", "\u00e4" * 128])
def test_a_name_may_have_odd_characters(site, name):
    made = login(ask_users(site, "POST users", name=name))
    assert (made["username"], codes(site, made)) == (name, [0])
    assert ask_users(site, "DELETE users", [name]).json()["removed"] == 1


@pytest.mark.parametrize(
    ("line", "names", "query", "status"),
    [
        *(
            ("POST users", ["new", bad], {}, 400)
            for bad in ("", "a:b", " a", "a\n", "\0", "\ud800", "a" * 257, 7, "new")
        ),
        *(
            (line, [{"name": name, "secret": KEPT}, bad], {}, 400)
            for line, name in (("POST users", "new"), ("POST users/rotate", "kept"))
            for bad in (
                *({"name": "b", "secret": secret} for secret in ("", "password", KEPT.upper(), f"{KEPT}\n", None, 7)),
                {"name": "b"},
                {"name": KEPT, "secret": "b"},
                {"name": name, "secret": KEPT},
                {"name": "b", "secret": KEPT, "old_until": "now"},
            )
        ),
        ("POST users", ["new"], {"dry_run": "true"}, 200),
        ("POST users/rotate", ["kept"], {"dry_run": "true"}, 200),
        ("POST users", ["new"], {"dry_run": "yes"}, 400),
        ("POST users", None, {"name": "new", "secret": KEPT}, 400),
        ("POST users", {"names": ["new"]}, {}, 400),
        ("POST users", None, {}, 400),
        ("DELETE users", None, {}, 400),
        ("POST users", ["new"], {"name": "new"}, 400),
        ("POST users", ["new", *map(str, range(10_000))], {}, 413),
        ("POST users", ["new", "a" * 5_000_000], {}, 413),
        *(
            (line, ["new", "kept", name], {}, 409)
            for line in ("POST users/rotate", "DELETE users")
            for name in ("office", "guest")
        ),
        *(("POST users", ["new", name], {}, 409) for name in ("office", "guest", "kept")),
        ("POST users/rotate", ["kept", "new"], {}, 404),
        ("POST users/rotate", ["kept"], {"until": "now"}, 400),
        *(
            ("POST users/rotate", ["kept"], {"old_until": time}, 400)
            for time in ("", "7", "@1798156800", "2020-01-01", "9" * 30 + "d")
        ),
    ],
)
def test_a_wrong_request_changes_nothing(site, line, names, query, status):
    ask_users(site, "POST users", name="kept")
    before = ask_users(site, "GET users").json()
    answer = ask_users(site, line, names, **query)
    assert answer.status == status
    assert KEPT not in answer.body.decode() + "".join(site.stderr)
    assert ask_users(site, "GET users").json() == before


@pytest.mark.slow
def test_of_two_requests_for_the_same_names_one_is_refused(site):
    names = [f"{number:0120}" for number in range(10_000)]
    with ThreadPoolExecutor(2) as pool:
        answers = pool.map(lambda order: ask_users(site, "POST users", order), (names, names[::-1]))
    made, refused = sorted(answers, key=lambda answer: answer.status)
    assert (len(made.json()), refused.status, len(refused.json()["users"])) == (10_000, 409, 10_000)
    assert ask_users(site, "DELETE users", [*names[1:], "none"]).json()["unknown"] == ["none"]
    assert ask_users(site, "DELETE users", names[:2]).json()["removed"] == 1


@pytest.mark.slow
def test_a_reload_refuses_a_file_that_gets_the_name_of_a_stored_user(tmp_path):
    add_users(tmp_path / "passwd", "office")
    with SiteBroker(tmp_path, auth=AUTH) as broker:
        stored = login(ask_users(broker, "POST users", name="a"))
        of_file = add_users(tmp_path / "passwd", "a")["a"]
        assert "highway reload refuses" in broker.run("config", "diff").err
        refused = broker.run("reload")
        assert (refused.code, "the name of a stored user: a" in refused.err) == (6, True)
        assert codes(broker, stored, of_file) == [0, 4]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(("how", "old_until"), [("reload", None), ("restart", None), ("restart", "1h")])
def test_a_secret_that_a_file_has_hidden_stays_locked_until_a_rotation(tmp_path, how, old_until):
    add_users(tmp_path / "passwd", "office")
    with SiteBroker(tmp_path, auth=AUTH) as broker:
        stored = login(ask_users(broker, "POST users", name="a"))
        of_file = add_users(tmp_path / "passwd", "a")["a"]
        assert "passwd hides 1 stored user, such as 'a'" in broker.restart().run("status").out.decode()
        assert codes(broker, stored, of_file) == [4, 0]
        assert listed(broker, "a")["in_password_file"]
        change_users(tmp_path / "passwd", {"a": None})
        getattr(broker, how)()
        assert codes(broker, stored, of_file) == [4, 4]
        assert listed(broker, "a")["locked"]
        assert "are locked" in broker.run("status").out.decode()

        deadline = {} if old_until is None else {"old_until": old_until}
        new = login(ask_users(broker, "POST users/rotate", name="a", **deadline))
        assert codes(broker, stored) == [4 if old_until is None else 0]
        assert codes(broker, new) == [0]
        assert "are locked" not in broker.run("status").out.decode()


@pytest.mark.slow
def test_changes_need_a_password_file_and_the_token(tmp_path):
    port, token = free_port(), {"Authorization": f"Bearer {'t' * 24}"}
    add_users(tmp_path / "passwd")
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text("t" * 24)

    body = b"\xef\xbb\xbf" + json.dumps(["a", {"name": "b", "secret": KEPT}]).encode()

    def post(**headers):
        return request(port, "/api/v1/users", method="POST", body=body, headers=headers)

    with SiteBroker(tmp_path, http={"port": port}) as broker:
        assert (post().status, post(Origin="https://example.org").status) == (409, 403)
        assert "auth: password_file:" in post().json()["detail"]
        broker.reload(auth=AUTH)
        assert post().status == 403
        broker.reload(http={"port": port, "token": {"file": "token"}})
        assert (post().status, post(**token).status) == (401, 200)


@pytest.mark.slow
def test_a_backup_has_the_users_of_its_time_and_kept_secrets_let_the_later_ones_in(tmp_path):
    add_users(tmp_path / "passwd")
    with SiteBroker(tmp_path, auth=AUTH) as broker:
        old, saved = (login(ask_users(broker, line, name="a")) for line in ("POST users", "POST users/rotate"))
        assert codes(broker, saved) == [0]
        assert broker.run("backup", "create", tmp_path / "saved").code == 0
        rotated, made = ask_users(broker, "POST users/rotate", name="a"), ask_users(broker, "POST users", name="b")
    broker.data.rename(tmp_path / "lost")
    restore = highway("backup", "restore", tmp_path / "saved", broker.data)
    assert restore.code == 0
    assert b"stored users, their secrets and removals go back to the time of the backup" in restore.out
    with broker:
        assert codes(broker, old, saved, login(rotated), login(made)) == [4, 0, 4, 4]
        assert ask_users(broker, "POST users", [made.json()]).json() == [made.json()]
        assert ask_users(broker, "POST users/rotate", [rotated.json()]).json() == [rotated.json()]
        assert codes(broker, saved) == [0]
        assert codes(broker.restart(), login(rotated), login(made)) == [0, 0]
        assert not listed(broker, "a")["rotating"]
    assert not broker.lines(f"{made.json()['secret']}|{rotated.json()['secret']}")


def test_a_rotation_answers_with_the_deadline_that_holds(site):
    def rotate(**query):
        answer = ask_users(site, "POST users/rotate", name="due", **query).json()
        assert answer["old_until_ms"] == listed(site, "due")["old_until_ms"]
        return answer["old_until_ms"], answer["earlier_than_asked"]

    ask_users(site, "POST users", name="due")
    assert rotate() == (None, False)
    assert rotate(old_until="2100-01-01") == rotate(old_until="2100-01-01") == (4_102_444_800_000, False)
    assert rotate(old_until="2200-01-01") == rotate() == (4_102_444_800_000, True)

    def said(until):
        return site.run("users", "generate", "--stored", "--replace", "--old-until", until, "due").err

    longer = said("2200-01-01")
    assert "ends earlier than asked (2100-01-01T00:00:00Z) for 1 user: due" in longer
    assert "2200" not in longer
    assert "warning" not in said("now")
    assert "1 user missed an earlier deadline" in said("30d")


def set_secrets(site, text, *words):
    return highway("users", "set", "--stored", *words, "--data-dir", site.data, stdin=text.encode())


def test_the_command_sets_kept_secrets_from_a_table_or_from_json(site):
    table = site.run("users", "generate", "--stored", "s1", "s,2").out.decode()
    kept = [{"username": user, "password": secret.encode()} for user, secret in csv.reader(table.splitlines()[1:])]
    ask_users(site, "DELETE users", name="s1")
    other = ask_users(site, "POST users/rotate", ["s,2"], old_until="now")
    first = set_secrets(site, table, "--old-until", "now")
    assert (first.code, first.out) == (0, b"")
    assert "added 1 user that didn't exist: s1" in first.err
    assert codes(site, *kept) == [0, 0]
    before = ask_users(site, "GET users").json()
    assert set_secrets(site, table).code == 0
    assert ask_users(site, "GET users").json() == before
    assert set_secrets(site, other.body.decode()).code == 0
    assert codes(site, kept[1] | {"password": other.json()[0]["secret"].encode()}) == [0]
    assert highway("users", "set", "--file", site.directory / "passwd", stdin=table.encode()).code == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last_line", "message"),
    [
        ("b,chosen", "standard input:5004: this is not a secret that the broker has made"),
        (f"{KEPT},b", "standard input:5004: this is not a secret"),
        (f"kept,{KEPT}", "standard input:5004: 'kept': this name is given twice"),
        (f"office,{KEPT}", "a password file has the user 'office'"),
    ],
)
def test_a_wrong_line_at_the_end_of_a_long_list_sets_no_secret(site, last_line, message):
    ask_users(site, "POST users", name="kept")
    before = ask_users(site, "GET users").json()
    names = ["kept", *(f"long-{number}" for number in range(5001))]  # for three requests
    ran = set_secrets(site, "\n".join(["user,secret", *(f"{name},{random_secret()}" for name in names), last_line]))
    assert ran.code != 0
    assert message in ran.err
    assert KEPT not in ran.err
    assert ask_users(site, "GET users").json() == before


def test_the_command_makes_rotates_lists_and_removes(site):
    def run(*words, stdin=b""):
        return highway("users", "--stored", *words, "--data-dir", site.data, stdin=stdin)

    def logins(ran):
        assert ran.code == 0, ran.err
        rows = csv.DictReader(ran.out.decode().splitlines())
        return [{"username": row["user"], "password": row["secret"].encode()} for row in rows]

    before = (site.directory / "passwd").read_bytes()
    first = run("generate", "c1", "c,2")
    assert run("generate", "c1").code == 6
    assert run("rm", "c1", "none").code == 3
    second = run("generate", "--replace", "--old-until", "30d", stdin=first.out)
    assert "added 1 user that didn't exist: c1" in second.err
    assert "not used yet; the old one is valid until" in run().out.decode()
    rows = {row["user"]: row for row in map(json.loads, run("list", "--json").out.splitlines())}
    assert (rows["c1"]["rotating"], rows["c,2"]["rotating"]) == (False, True)
    assert codes(site, *logins(second), *logins(run("add", "c3"))) == [0, 0, 0]
    assert codes(site, *logins(run("passwd", "c3"))) == [0]
    assert run("list", "--file", "passwd").code == highway("users", "rm", "office", "--data-dir", site.data).code == 2
    assert (site.directory / "passwd").read_bytes() == before


def test_set_accepts_a_user_called_total_but_no_line_of_totals(site):
    table = site.run("users", "generate", "--stored", "total").out.decode()
    assert set_secrets(site, table).code == 0
    assert set_secrets(site, f"{table}Sum,1\n").code != 0
    ask_users(site, "DELETE users", name="total")
