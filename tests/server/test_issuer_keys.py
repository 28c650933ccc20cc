"""Fetching the keys of tokens: when, from where, within which limits, and what stays known during an outage."""

import asyncio
import gzip
import json
from contextlib import asynccontextmanager
from functools import wraps
from itertools import pairwise

import pytest

from highway.clock import SystemClock
from highway.config.auth.tokens import MAX_DOCUMENT_BYTES, KeySource, TokenSettings
from highway.config.http_proxy import HttpProxySection
from highway.errors import KeySetError, ProtocolError
from highway.server.access import issuer_keys, key_fetching
from highway.server.access.issuer_keys import KEYS_FILE, IssuerKeys
from highway.server.access.tokens import TokenChecker, read_token
from highway.tasks import Tasks
from tests.bridge import peers
from tests.harness.broker_process import free_port
from tests.harness.issuer import AUDIENCE, DISCOVERY, KEYS, Issuer, Key, key_set
from tests.harness.timing import PATIENCE_S

PAUSE_S = 0.05
ACCEPTED, REFUSED, UNAVAILABLE = 0, 0x86, 0x88


def in_event_loop(test):
    return wraps(test)(lambda **arguments: asyncio.run(test(**arguments)))


@pytest.fixture
def issuer():
    with Issuer() as running:
        yield running


@pytest.fixture
def started(issuer, tmp_path, monkeypatch):
    """Keeps the keys of a source current during a block, and gives their `TokenChecker`."""
    monkeypatch.setattr(issuer_keys, "PAUSE_S", PAUSE_S)
    monkeypatch.setattr(issuer_keys, "START_WAIT_S", PATIENCE_S)

    @asynccontextmanager
    async def started(**changes):
        source, tasks = KeySource(**{"issuer": issuer.url, **changes}), Tasks(SystemClock())
        keys = IssuerKeys(source, tmp_path)
        await keys.start(tasks)
        try:
            yield TokenChecker(TokenSettings(source, AUDIENCE), keys, SystemClock(), lambda _: False)
        finally:
            await keys.close()
        assert not tasks.totals()

    return started


async def code_of(checker, token):
    parts = read_token(token, checker.settings.issuer)
    try:
        assert checker.check(parts, "") or await checker.check_with_new_keys(parts, "")
    except ProtocolError as refusal:
        return refusal.reason_code
    return ACCEPTED


async def until(condition):
    async with asyncio.timeout(PATIENCE_S):
        while not condition():  # noqa: ASYNC110  the issuer's thread sets no event
            await asyncio.sleep(0.005)


def test_the_intervals_are_those_of_the_manual():
    assert (issuer_keys.REFRESH_S, issuer_keys.PAUSE_S) == (600, 3)


@in_event_loop
async def test_known_keys_need_no_further_request(issuer, started):
    async with started() as checker:
        assert {await code_of(checker, issuer.token(f"user{number}")) for number in range(50)} == {ACCEPTED}
    assert [path for path, _ in issuer.requests] == [DISCOVERY, KEYS]


@in_event_loop
async def test_a_url_of_the_keys_needs_no_discovery(issuer, started):
    async with started(issuer="our app", jwks=issuer.origin + KEYS) as checker:
        assert await code_of(checker, issuer.token(iss="our app")) == ACCEPTED
    assert [path for path, _ in issuer.requests] == [KEYS]


@in_event_loop
async def test_an_issuer_may_end_with_a_slash(issuer, started):
    issuer.url += "/"
    async with started() as checker:
        assert await code_of(checker, issuer.token()) == ACCEPTED


@in_event_loop
async def test_logins_with_a_new_key_share_one_request(issuer, started):
    async with started() as checker:
        token = issuer.token(key=issuer.publish("second"))
        assert await asyncio.gather(*(code_of(checker, token) for _ in range(50))) == [ACCEPTED] * 50
    assert [path for path, _ in issuer.requests] == [DISCOVERY, KEYS, KEYS]


@pytest.mark.parametrize(("is_down", "code"), [(False, REFUSED), (True, UNAVAILABLE)])
@in_event_loop
async def test_unknown_keys_cause_one_request_for_each_pause(issuer, started, is_down, code):
    async with started() as checker:
        issuer.is_down = is_down
        for _ in range(4):
            logins = (code_of(checker, issuer.key.sign(issuer.claims(), kid=str(number))) for number in range(20))
            assert set(await asyncio.gather(*logins)) == {code}
    times = [when for _, when in issuer.requests[1:]]
    assert len(times) == 5
    assert min(later - earlier for earlier, later in pairwise(times)) >= PAUSE_S


@in_event_loop
async def test_a_key_that_is_published_during_a_fetch_is_found(issuer, started):
    async with started() as checker:
        issuer.may_answer.clear()
        checker.keys.refresh_soon()
        await until(lambda: len(issuer.times_of(KEYS)) == 2)
        login = asyncio.ensure_future(code_of(checker, issuer.token(key=issuer.publish("second"))))
        issuer.may_answer.set()
        assert await login == ACCEPTED


@pytest.mark.parametrize("others", [0, 1])
@in_event_loop
async def test_the_regular_refresh_ends_a_withdrawn_key_also_in_the_copy(
    issuer, started, monkeypatch, tmp_path, others
):
    monkeypatch.setattr(issuer_keys, "REFRESH_S", 2 * PAUSE_S)
    async with started() as checker:
        assert await code_of(checker, issuer.token()) == ACCEPTED
        await until((tmp_path / KEYS_FILE).exists)
        issuer.published = [Key("second")] * others
        await until(lambda: "first" not in (tmp_path / KEYS_FILE).read_text())
        assert await code_of(checker, issuer.token()) == REFUSED
        assert ("the key set is empty" in checker.keys.problem) == (not others)


@in_event_loop
async def test_keys_that_have_moved_are_discovered_again(issuer, started, monkeypatch):
    monkeypatch.setattr(key_fetching, "DISCOVERY_S", 0)
    async with started() as checker:
        key = Key("second")
        issuer.answers[DISCOVERY] = discovery(issuer, jwks_uri=issuer.origin + "/moved")
        issuer.answers["/moved"] = 200, {}, key_set(key).encode()
        assert await code_of(checker, issuer.token(key=key)) == ACCEPTED


@in_event_loop
async def test_during_an_outage_known_keys_work_and_unknown_ones_may_retry(issuer, started, caplog):
    async with started() as checker:
        issuer.is_down = True
        new = issuer.token(key=issuer.publish("second"))
        assert [await code_of(checker, token) for token in (new, issuer.token())] == [UNAVAILABLE, ACCEPTED]
        assert "only tokens with known keys work" in checker.keys.problem
        assert checker.keys.problem in caplog.text
        issuer.is_down = False
        assert await code_of(checker, new) == ACCEPTED
        assert not checker.keys.problem


@in_event_loop
async def test_the_copy_of_the_keys_counts_only_for_its_source(issuer, started, tmp_path):
    async with started():
        await until((tmp_path / KEYS_FILE).exists)
    issuer.is_down = True
    async with started() as checker:
        assert await code_of(checker, issuer.token()) == ACCEPTED
    async with started(issuer=issuer.url + "2") as checker:
        assert await code_of(checker, issuer.token(iss=issuer.url + "2")) == UNAVAILABLE
    async with started(jwks=issuer.origin + "/other") as checker:
        assert await code_of(checker, issuer.token()) == UNAVAILABLE


@in_event_loop
async def test_a_key_that_was_withdrawn_before_the_start_admits_nobody(issuer, started, tmp_path):
    async with started():
        await until((tmp_path / KEYS_FILE).exists)
    issuer.published = [Key("second")]
    async with started() as checker:
        assert await code_of(checker, issuer.token()) == REFUSED


@pytest.mark.parametrize("damage", [b"", b"\xff\0", b"[]", b'{"issuer": "URL", "key_set": 1}'])
@in_event_loop
async def test_a_damaged_copy_is_replaced(issuer, started, tmp_path, damage):
    (tmp_path / KEYS_FILE).write_bytes(damage.replace(b"URL", issuer.url.encode()))
    async with started() as checker:
        assert await code_of(checker, issuer.token()) == ACCEPTED
        await until(lambda: b"first" in (tmp_path / KEYS_FILE).read_bytes())


@in_event_loop
async def test_keys_work_even_if_their_copy_cannot_be_written(issuer, started, tmp_path, caplog):
    (tmp_path / KEYS_FILE).mkdir()
    async with started() as checker:
        assert await code_of(checker, issuer.token(key=issuer.publish("second"))) == ACCEPTED
    assert "can't write" in caplog.text


@in_event_loop
async def test_a_silent_provider_holds_up_neither_the_start_nor_the_stop(issuer, started, monkeypatch):
    monkeypatch.setattr(issuer_keys, "START_WAIT_S", 0.01)
    monkeypatch.setattr(key_fetching, "TIMEOUT_S", 10 * PATIENCE_S)
    issuer.may_answer.clear()
    async with asyncio.timeout(PATIENCE_S / 2), started() as checker:
        login = asyncio.ensure_future(code_of(checker, issuer.token()))
        await until(lambda: issuer.requests)
    assert await login == UNAVAILABLE


@in_event_loop
async def test_a_file_of_keys_is_read_again_for_a_new_key(issuer, started, tmp_path):
    file, key = tmp_path / "keys.json", Key("second")
    file.write_text(key_set(issuer.key))
    async with started(jwks=str(file), file_text=file.read_text()) as checker:
        file.write_text(key_set(key))
        assert [await code_of(checker, issuer.token(key=one)) for one in (key, issuer.key)] == [ACCEPTED, REFUSED]
        file.unlink()
        assert [await code_of(checker, issuer.token(key=one)) for one in (issuer.key, key)] == [UNAVAILABLE, ACCEPTED]
    assert not issuer.requests
    assert not (tmp_path / KEYS_FILE).exists()


# Single fetches.


def discovery(issuer, /, **changes):
    return 200, {}, json.dumps({"issuer": issuer.url, "jwks_uri": issuer.origin + KEYS} | changes).encode()


def fetch(issuer, **changes):
    return asyncio.run(key_fetching.KeyFetcher(KeySource(issuer.url, **changes)).fetch())[0]


@pytest.mark.parametrize(
    ("path", "answer", "fault"),
    [
        (DISCOVERY, (404, {}, b""), "HTTP status 404"),
        (DISCOVERY, (200, {}, b"<html>"), "this is not a JSON object"),
        (DISCOVERY, (200, {}, b"{}"), "this is not a discovery document"),
        (KEYS, (200, {}, b'{"error": "busy"}'), "this is not a JSON Web Key Set"),
        (KEYS, (302, {"Location": "https://new.example"}, b""), "HTTP status 302, a redirect to https://new.example;"),
        (KEYS, (200, {}, b" " * MAX_DOCUMENT_BYTES + b"{}"), "the answer has more than 1MiB"),
        (KEYS, (200, {"Content-Encoding": "gzip"}, gzip.compress(b'{"keys": []}')), "this is not a JSON object"),
        (KEYS, (200, {"Content-Length": 100}, b'{"keys": []}'), "the server's answer is incomplete"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_wrong_answer_is_explained_with_its_url(issuer, path, answer, fault):
    issuer.answers[path] = answer
    with pytest.raises(KeySetError) as raised:
        fetch(issuer)
    assert f"{issuer.origin}{path}: {fault}" in str(raised.value)
    assert issuer.requests[-1][0] == path


def test_the_discovery_document_must_name_the_same_issuer(issuer):
    issuer.answers[DISCOVERY] = discovery(issuer, issuer=issuer.url + "/")
    with pytest.raises(KeySetError, match=f"calls itself '{issuer.url}/'"):
        fetch(issuer)


@pytest.mark.parametrize(
    ("url", "fault"),
    [
        ("http://login.example/keys", "must begin with https://"),
        ("http://127.0.0.1/keys", "on the broker's own machine"),
        ("file:///keys.json", "is not a URL"),
    ],
)
def test_a_discovery_document_cannot_lead_away_from_https(url, fault):
    document = json.dumps({"issuer": "https://login.example", "jwks_uri": url})
    with pytest.raises(KeySetError, match=fault):
        key_fetching._keys_url_in(document, "https://login.example")


def test_a_request_has_a_time_limit(issuer, monkeypatch):
    monkeypatch.setattr(key_fetching, "TIMEOUT_S", 0.05)
    issuer.may_answer.clear()
    with pytest.raises(KeySetError, match=r"no complete answer within 0\.05 s"):
        fetch(issuer)


def test_a_stopped_provider_is_explained():
    with Issuer() as issuer:
        pass
    with pytest.raises(KeySetError, match="can't connect: Connection refused"):
        fetch(issuer)


def test_https_needs_a_trusted_certificate(authority):
    with Issuer(authority.server("issuer")) as issuer:
        assert len(fetch(issuer, cafile=str(authority.cafile)).keys) == 1
        with pytest.raises(KeySetError, match=r"TLS failed: .* in auth\.jwt\.cafile"):
            fetch(issuer)


@in_event_loop
async def test_the_key_url_in_a_token_is_ignored(issuer, started):
    own = Key("own")
    issuer.answers["/own"] = 200, {}, key_set(own).encode()
    tokens = [key.sign(issuer.claims(), jku=f"{issuer.origin}/own") for key in (issuer.key, own)]
    async with started() as checker:
        assert [await code_of(checker, token) for token in tokens] == [ACCEPTED, REFUSED]
    assert not issuer.times_of("/own")


@pytest.mark.slow
def test_keys_are_fetched_through_the_proxy_and_never_around_it(issuer, authority, tmp_path):
    port, password = free_port(), tmp_path / "proxy.password"
    password.touch(0o600)
    password.write_text("wrong")
    proxy = HttpProxySection(url=f"http://127.0.0.1:{port}", username="site7", password={"file": str(password)})
    trusting = {"proxy": proxy, "cafile": str(authority.cafile)}
    with Issuer(authority.server("issuer")) as secure:
        with pytest.raises(KeySetError, match=f"through proxy 127.0.0.1:{port}: can't connect"):
            fetch(secure, **trusting)
        with peers.running("tinyproxy", tmp_path, port, "BasicAuth site7 sesame"):
            with pytest.raises(KeySetError, match=r"the proxy refused with HTTP 40.; check `username`"):
                fetch(secure, **trusting)
            assert not secure.requests
            password.write_text("sesame")
            assert len(fetch(secure, **trusting).keys) == len(fetch(issuer, proxy=proxy).keys) == 1
            with pytest.raises(KeySetError, match="TLS failed"):
                fetch(secure, proxy=proxy)
            password.unlink()
            with pytest.raises(KeySetError, match=r"auth\.jwt\.proxy\.password: .*proxy\.password"):
                fetch(secure, **trusting)
