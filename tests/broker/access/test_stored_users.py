"""The secrets of stored users, without a server."""

import random

import pytest

from highway.broker.access.stored_users import MAX_SECRETS, StoredUsers
from highway.errors import DiskFullError
from tests.broker.harness import BrokerHarness
from tests.harness.depth import seeds


def users_of(harness):
    return StoredUsers(harness.storage, harness.clock)


def log_in(harness, users, secret):
    found = users.is_correct("a", secret.encode())
    if found is None:
        users.note_use("a", secret.encode(), lambda _: None)
        harness.settle()
    return found is not False


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10))
def test_a_secret_works_until_a_later_one_is_used_or_its_time_has_come(tmp_path, seed):
    chance, harness = random.Random(seed), BrokerHarness(tmp_path)
    users, given, valid = users_of(harness), ["0"], {"0": None}  # the valid secrets in their order, with their ends
    users.add({"a": "0"})
    for _ in range(80):
        now_ms = harness.clock.now_ms()
        action = chance.choice(["rotate", "set", "log in", "log in", "wait", "kill", "renew"])
        valid = {secret: end for secret, end in valid.items() if end is None or end > now_ms}
        if action in ("rotate", "set") and len(valid) < MAX_SECRETS:
            until = chance.choice([None, None, now_ms, now_ms + 2000, now_ms + 9000])
            given.append(str(len(given)) if action == "rotate" else chance.choice(given[-4:]))
            before = users["a"]
            users.rotate({"a": given[-1]}, until)
            valid.pop(given[-1], None)
            valid = {secret: min(filter(None, (end, until)), default=None) for secret, end in valid.items()}
            valid[given[-1]] = None
            if given[-1] == given[-2]:  # a repetition
                assert (users["a"].rotating, users["a"].rotated_ms) == (before.rotating, before.rotated_ms)
            else:
                assert (users["a"].rotating, users["a"].old_until_ms) == (True, next(iter(valid.values())))
        elif action == "log in":
            secret = chance.choice(given[-4:])
            assert log_in(harness, users, secret) == (secret in valid)
            if secret in valid:
                valid = dict(list(valid.items())[list(valid).index(secret) :])
                assert users["a"].rotating == (secret != given[-1])
        elif action == "wait":
            harness.advance(1.0)
        elif action == "kill":
            harness.settle()
            harness.kill()
            users = users_of(harness)
        elif action == "renew" and chance.random() < 0.2:
            users.remove(["a"])
            given.append(str(len(given)))
            users.add({"a": given[-1]})
            valid = {given[-1]: None}


def test_endless_rotations_keep_the_secret_of_the_device_and_the_newest_ones(tmp_path):
    users = users_of(BrokerHarness(tmp_path))
    users.add({"a": "0"})
    for number in range(1, 21):
        users.rotate({"a": str(number)}, None)
    valid = [number for number in range(21) if users.is_correct("a", b"%d" % number) is not False]
    assert valid == [0, *range(14, 21)]


def test_every_login_with_a_new_secret_waits_until_its_first_use_is_durable(tmp_path):
    harness, answers = BrokerHarness(tmp_path), []
    users = users_of(harness)
    users.add({"a": "old"})
    users.rotate({"a": "new"}, None)
    users.note_use("a", b"new", answers.append)
    assert (users.is_correct("a", b"new"), users.is_correct("a", b"old"), answers) == (None, False, [])
    harness.settle()
    assert (users.is_correct("a", b"new"), answers) == (True, [None])


def test_on_a_full_disk_a_removal_and_a_new_secret_apply_at_once_and_are_stored_later(tmp_path):
    harness = BrokerHarness(tmp_path)
    users = users_of(harness)
    users.add({"a": "old", "stolen": "x"})
    users.rotate({"a": "new"}, None)
    harness.settle()
    harness.storage._committer.refuse(DiskFullError("full"))
    users.remove(["stolen"])
    assert log_in(harness, users, "new")
    assert (users.names(), users.is_correct("a", b"old")) == (["a"], False)
    harness.storage._committer.resume()
    harness.advance(5.0)
    harness.kill()
    assert (users_of(harness).names(), users_of(harness).is_correct("a", b"old")) == (["a"], False)
