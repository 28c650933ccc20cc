"""A name's new owner gets nothing that waited for the former one, and the same owner loses nothing."""

import pytest

from highway.config.auth.passwords import change_users, load_passwords
from tests.harness.access import SiteBroker, add_users, ask_users
from tests.harness.commands import highway
from tests.harness.raw_client import RawClient

pytestmark = pytest.mark.slow

INBOX = {"topic": "inbox/#", "log": "inbox", "expires_after": "7d"}
DEVICES = {"topic": "devices/#", "log": "devices", "expires_after": "7d", "mailbox": "devices/%c"}
TOPICS = [INBOX | {"mailbox": "inbox/%u"}, DEVICES]
BOTH = {"inbox/anna", "news"}


class Site(SiteBroker):
    """It has a main password file, and the listener `other` has its own."""

    def __init__(self, directory, **local):
        self.main, self.other = directory / "passwd", directory / "other"
        self.shop = add_users(self.main, "shop")["shop"]
        change_users(self.other, {})
        listeners = {"local": local, "other": {"auth": {"password_file": "other"}}}
        super().__init__(directory, listeners, auth={"password_file": "passwd"}, topics=TOPICS)

    def add(self, path):
        login = add_users(path, "anna")["anna"]
        self.reload()
        return login

    def add_stored(self):
        return {"username": "anna", "password": ask_users(self, "POST users", name="anna").json()["secret"].encode()}

    def send(self, *topics):
        with self.client("shop", **self.shop) as client:
            for topic in topics:
                client.publish(topic, b"4711")

    def wake(self, login, listener="local"):
        """Return the topics of the messages that have waited."""
        with RawClient.connected(self.ports[listener], "anna", clean=False, **login) as client:
            client.subscribe(("inbox/anna", 1), ("devices/anna", 1), ("news", 1))
            self.send("inbox/anna")
            client.publish("news", b"last")
            seen = []
            while (message := client.message()).payload != b"last":
                seen.append(message.topic)
            client.disconnect()
        seen.remove("inbox/anna")
        return set(seen)

    def leave_messages(self, login):
        assert self.wake(login) == set()
        self.send(*BOTH)


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site
        assert not site.lines("Traceback|ERROR")


@pytest.mark.parametrize("apply", [Site.reload, Site.restart])
def test_a_line_that_returns_unchanged_keeps_its_messages(site, apply):
    anna = site.add(site.main)
    site.leave_messages(anna)
    stored = load_passwords(site.main).hashes["anna"]
    assert highway("users", "rm", "anna", "--file", site.main).code == 0
    apply(site)
    change_users(site.other, {"anna": stored})
    apply(site)
    assert site.wake(anna, "other") == BOTH


def test_a_new_owner_keeps_its_messages_through_a_new_password_and_a_restart(site):
    site.leave_messages(site.add(site.main))
    assert highway("users", "rm", "anna", "--file", site.main).code == 0
    site.leave_messages(site.add(site.main))
    assert site.lines("new owners.*names=1 first='anna' dropped=[23]")
    anna = add_users(site.main, "anna")["anna"]
    assert site.restart().wake(anna) == BOTH


def test_a_name_that_stays_in_another_file_keeps_its_messages(site):
    site.add(site.other)
    site.leave_messages(site.add(site.main))
    assert highway("users", "rm", "anna", "--file", site.main).code == 0
    site.reload()
    assert site.wake(site.add(site.main)) == BOTH


def test_a_line_that_was_deleted_while_the_broker_was_down_is_noticed(site):
    site.leave_messages(site.add(site.main))
    site.kill()
    change_users(site.main, {"anna": None})
    site.start()
    assert site.wake(site.add(site.other), "other") == set()


@pytest.mark.parametrize("apply", [Site.reload, Site.restart])
def test_a_file_that_is_emptied_and_written_with_new_hashes_keeps_the_messages(site, apply):
    site.leave_messages(site.add(site.main))
    site.main.write_text("")
    apply(site)
    logins = add_users(site.main, "shop", "anna")
    site.shop = logins["shop"]
    apply(site)
    assert site.wake(logins["anna"]) == BOTH


def test_a_name_that_is_missing_when_an_emptied_file_is_written_again_has_left(site):
    site.leave_messages(site.add(site.main))
    site.main.write_text("")
    site.reload()
    site.shop = add_users(site.main, "shop")["shop"]
    site.reload()
    assert site.wake(site.add(site.main)) == set()


def test_a_stored_user_gets_nothing_of_a_files_namesake_and_keeps_its_own(site):
    site.leave_messages(site.add(site.main))
    change_users(site.main, {"anna": None})
    site.reload()
    anna = site.add_stored()
    site.leave_messages(anna)
    site.add(site.other)  # the same user, because the name hasn't left
    change_users(site.other, {"anna": None})
    site.reload()
    site.add(site.other)
    assert site.wake(anna) == BOTH


def test_a_command_for_a_removed_user_ends_but_one_for_a_future_user_waits(site):
    site.send("inbox/anna")
    assert site.wake(site.add_stored()) == {"inbox/anna"}
    site.send("inbox/anna")
    assert ask_users(site, "DELETE users", name="anna").json()["dropped"] >= 1
    assert ask_users(site, "GET mailbox").json() == []
    site.send("inbox/anna")
    assert site.restart().wake(site.add_stored()) == set()


def test_commands_that_wait_for_the_key_mailbox_end_too(site):
    site.add_stored()
    site.send("inbox/anna")
    site.edit(topics=[INBOX])
    ask_users(site.restart(), "DELETE users", name="anna")
    assert ask_users(site, "GET mailbox").json() == []


@pytest.mark.parametrize(("is_reserved", "expected"), [(True, set()), (False, {"devices/anna"})])
def test_the_mailbox_of_a_client_id_is_the_users_only_if_the_id_is_reserved(tmp_path, is_reserved, expected):
    with Site(tmp_path, use_username_as_clientid=is_reserved) as site:
        site.add_stored()
        site.send("devices/anna")
        ask_users(site, "DELETE users", name="anna")
        assert site.wake(site.add_stored()) == expected


def test_a_reload_that_fails_ends_nothing(site):
    anna = site.add(site.main)
    site.leave_messages(anna)
    before = site.main.read_text()
    highway("users", "rm", "anna", "--file", site.main)
    add_users(site.main, "anna")
    site.edit(listeners={"local": {}, "other": {"auth": {"password_file": "other"}}, "bad": {"socket": "no/folder/s"}})
    assert site.run("reload").code
    site.main.write_text(before)
    assert site.wake(anna) == BOTH
