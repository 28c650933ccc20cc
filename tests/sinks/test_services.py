"""What Apprise sends for a text. The hosts of public services are replaced by a server on loopback."""

import asyncio
import io
import json
import logging
import re
import socket
import sys
from types import SimpleNamespace

import pytest

from highway.alarms.alarm import Alarm
from highway.sinks.notify.services import Service
from highway.sinks.notify.summaries import NotificationSummary
from highway.sinks.sink import TargetError
from tests.harness.broker_process import free_port
from tests.sinks.mail_server import IGNORE_PGPY, MailServer
from tests.sinks.servers import WebServer

pytestmark = IGNORE_PGPY

MARKUP = "a_b_: *bold* <b>x</b> @everyone <@123> <!channel> [label](http://127.0.0.1/)"
SLACK = "slack://T1JJ3T3L2/A1BRTD4JD/TIiajkdnlazkcOXrIdevi7FQ"
TELEGRAM = "tgram://123456789:abcdefg_hijklmnop/4711"
DISCORD = f"discord://{'1' * 24}/{'t' * 64}"


@pytest.fixture(autouse=True)
def _only_loopback(monkeypatch, web):
    from apprise.plugins import discord, slack, telegram

    monkeypatch.setattr(slack.NotifySlack, "webhook_url", web.url)
    monkeypatch.setattr(telegram.NotifyTelegram, "notify_url", f"{web.url}/bot")
    monkeypatch.setattr(discord.NotifyDiscord, "notify_url", web.url)
    monkeypatch.setenv("no_proxy", "*")
    resolve = socket.getaddrinfo

    def resolve_loopback(host, *arguments, **more):
        assert host == "127.0.0.1"
        return resolve(host, *arguments, **more)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_loopback)


def send(url, *texts, timeout_ms=10_000):
    return asyncio.run(Service(1, url, timeout_ms).send(texts))


def posted(web, url, *texts):
    assert send(url, *texts) == ""
    return json.loads(web.taken[-1].body)


@pytest.mark.slow
def test_a_mail_is_plain_text_with_its_first_line_as_the_subject():
    with MailServer() as server:
        send(server.url, f"{MARKUP} °C\n\nmore")
    (mail,) = server.mails
    assert (mail.get_content_type(), mail["Subject"]) == ("text/plain", f"{MARKUP} °C")
    assert server.texts() == [f"{MARKUP} °C\n\nmore"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("url", "path"),
    [("jira://key", "/alerts"), ("opsgenie://key", "/alerts"), ("splunk://route@key", "/alert/key/route")],
)
def test_a_service_that_maps_types_to_actions_gets_each_notification(monkeypatch, url, path):
    import requests

    asked = []

    def post(address, data, **_):
        asked.append((address.endswith(path), str(data)))
        return SimpleNamespace(status_code=200, content=b'{"requestId": "1"}')

    monkeypatch.setattr(requests, "post", post)
    service = Service(1, url, 10_000)
    for text in ("cold/1 is warm", "cold/2 is warm"):
        assert asyncio.run(service.send([text])) == ""
        is_alert, data = asked.pop()
        assert (is_alert, text in data, asked) == (True, True, [])


@pytest.mark.parametrize(
    ("query", "expected"), [("", "CRITICAL"), ("?action=info", "INFO"), ("?:info=warning", "WARNING")]
)
def test_splunk_on_call_opens_an_incident_unless_the_url_says_otherwise(monkeypatch, query, expected):
    import requests

    types = []

    def post(_, data, **__):
        types.append(json.loads(data)["message_type"])
        return SimpleNamespace(status_code=200, content=b"{}")

    monkeypatch.setattr(requests, "post", post)
    assert asyncio.run(Service(1, f"splunk://route@key{query}", 10_000).send(["cold/1 is warm"])) == ""
    assert types == [expected]


ON_CALL = ["firehydrant://key", "ilert://key", "incidentio://token/source", "squadcast://key"]


@pytest.mark.parametrize("url", ON_CALL)
@pytest.mark.parametrize(("query", "is_merged"), [("", False), ("?action=map", True)])
def test_an_on_call_service_opens_an_alert_for_each_notification(monkeypatch, url, query, is_merged):
    import requests

    bodies = []

    def post(_, data, **__):
        bodies.append(data)
        return SimpleNamespace(status_code=200, content=b"{}")

    monkeypatch.setattr(requests, "post", post)
    service = Service(1, url + query, 10_000)
    for _ in range(2):
        assert asyncio.run(service.send(["cold/1 is warm"])) == ""
    first, second = ({*re.findall(r"[0-9a-f-]{32,}", str(body))} for body in bodies)
    assert bool(first & second) is is_merged


def test_no_further_service_maps_types_to_actions():
    import apprise

    schemas = apprise.Apprise().details()["schemas"]
    found = {str(one["service_name"]) for one in schemas if "mapping" in one["details"]["kwargs"]}
    assert found == {"Jira", "Opsgenie", "Splunk On-Call"}


def test_chat_services_show_no_markup_and_mention_nobody(web):
    ntfy = posted(web, f"ntfy://{web.address}/alarms?format=markdown", MARKUP)["message"]
    slack = posted(web, SLACK, MARKUP)
    assert slack["mrkdwn"] is False
    slack = slack["text"]
    telegram = posted(web, TELEGRAM, MARKUP)
    assert telegram["parse_mode"] == "HTML"
    telegram = telegram["text"].removeprefix("<b>Highway</b>")
    assert "<" not in slack + telegram
    assert "&nbsp;" not in telegram  # which Telegram doesn't know
    discord = posted(web, DISCORD, MARKUP)["content"]
    mattermost = posted(web, f"mmost://{web.address}/{'t' * 26}", MARKUP)["text"]
    assert all(r"a\_b\_: \*bold\*" in text for text in (discord, mattermost))
    for text in (ntfy, slack, telegram, discord, mattermost):
        assert [active for active in ("@everyone", "<@", "<!", "](") if active in text] == []
    assert not any(b"github" in request.body for request in web.taken)


def test_a_push_service_gets_the_text_unchanged(web):
    assert posted(web, f"gotify://{web.address}/token", MARKUP)["message"] == MARKUP
    assert posted(web, f"ntfy://{web.address}/alarms", MARKUP)["message"] == MARKUP
    assert "X-Markdown" not in web.taken[-1].headers


def test_an_sms_has_the_text_unchanged(web, monkeypatch):
    from apprise.plugins import httpsms

    monkeypatch.setattr(httpsms.NotifyHttpSMS, "notify_url", web.url)
    assert posted(web, "httpsms://key@15550100100/15550100101", MARKUP)["content"].endswith(MARKUP)


def test_slack_gets_a_top_level_text_for_its_preview(web):
    text = "2 alarms & more\n\ncold/box is warm"
    assert send(f"{SLACK}/#cold/#hall", text) == ""
    for payload in (json.loads(request.body) for request in web.taken):
        assert payload["text"] == "2 alarms &amp; more\n\ncold/box is warm"
        assert "attachments" not in payload, "Slack would show the text twice"
    assert [json.loads(request.body)["channel"] for request in web.taken] == ["#cold", "#hall"]
    blocks = posted(web, f"{SLACK}?blocks=yes", f"{MARKUP}\nmore")
    assert blocks["text"].startswith("a_b_: *bold* &lt;")
    assert [part for part in ("<", "@everyone", "more") if part in blocks["text"]] == []
    assert blocks["mrkdwn"] is False
    assert "more" in str(blocks["attachments"])


@pytest.fixture
def new_home():
    with WebServer() as server:
        yield server


REDIRECTED = ["ntfy://{}/hush", "json://{}/hush", "json://{}/hush?method=put", "json://{}/hush?method=get"]


@pytest.mark.slow
@pytest.mark.parametrize("url", REDIRECTED)
@pytest.mark.parametrize("status", [301, 302, 303])
def test_a_redirect_that_drops_the_text_is_a_failure_that_names_the_new_address(web, new_home, url, status):
    web.answer = lambda _: (status, {"Location": f"http://anna:hush@{new_home.address}/hush?key=hush"})
    with pytest.raises(TargetError, match=f"{status}, a redirect to {new_home.url}/") as caught:
        send(url.format(web.address), "warm")
    assert "hush" not in str(caught.value)
    assert (len(web.requests), new_home.requests) == (1, [])


@pytest.mark.slow
@pytest.mark.parametrize("url", REDIRECTED)
@pytest.mark.parametrize("status", [307, 308])
def test_a_redirect_that_keeps_the_text_is_followed(web, new_home, url, status):
    web.answer = lambda _: (status, {"Location": new_home.url})
    assert send(url.format(web.address), "warm") == ""
    assert [json.loads(request.body)["message"] for request in new_home.taken] == ["warm"]


@pytest.mark.parametrize("status", [302, 303])
def test_a_redirect_to_a_result_page_is_a_delivery_if_the_url_says_so(web, new_home, status):
    web.answer = lambda _: (status, {"Location": f"{new_home.url}/result"})
    with pytest.raises(TargetError, match="add `redirect=yes`"):
        send(f"json://{web.address}/exec", "warm")
    with pytest.raises(TargetError):
        send(f"json://{web.address}/exec?redirect=no", "warm")
    assert send(f"json://{web.address}/exec?redirect=yes", "warm") == ""
    assert (len(web.requests), [request.path for request in new_home.requests]) == (3, ["/result"])


def test_a_text_in_the_query_follows_only_a_redirect_that_keeps_it(web, new_home):
    url = f"form://{web.address}/?method=get"
    web.answer = lambda _: (302, {"Location": f"{new_home.url}/login"})
    with pytest.raises(TargetError, match="302, a redirect"):
        send(url, "warm")
    web.answer = lambda request: (302, {"Location": new_home.url + request.path})
    assert send(url, "warm") == ""
    assert ["message=warm" in request.path for request in new_home.requests] == [True]


def test_a_redirect_for_one_recipient_does_not_let_the_other_get_the_text_again(web):
    web.answer = lambda request: (302, {"Location": "/"}) if b"moved" in request.body else (200, {})
    assert "302, a redirect" in send(f"ntfy://{web.address}/moved/kept", "warm")
    assert [json.loads(request.body)["topic"] for request in web.taken] == ["kept"]


def test_a_program_that_embeds_the_broker_keeps_its_own_redirects(web, new_home):
    import requests

    web.answer = lambda _: (303, {"Location": new_home.url})
    with pytest.raises(TargetError):
        send(f"json://{web.address}/", "warm")
    assert requests.post(web.url, data=b"own", timeout=10).ok


def load(url):
    """Check a URL, which sends nothing."""
    asyncio.run(Service(1, url, 10_000).load())


@pytest.mark.parametrize(
    "url",
    [
        "ntfys://https://ntfy.example/hush",
        "ntfy://127.0.0.1.8080/hush",
        "ntfys://ntfy.example:/hush",
        "ntfys://ntfy.example:8o8o/hush",
        "ntfys://ntfy.müller.example/hush",
        "ntfys://ntfy-/hush",
        "ntfys:///hush",
        "ntfys://?to=hush",
        "ntfys://anna:hush/hush@ntfy.example/alarms",
        "ntfys://ntfy.example?to=hush",
        "ntfys://ntfy.sh.example?to=hush",
        "ntfy://nas?to=hush",
        "ntfy://nas?topic=hush",
        "ntfy://nas:8080",
        f"fluxers://https://chat.example/{'1' * 18}/{'hush' * 8}",
        f"fluxers://fluxer.app.example/{'1' * 18}/{'hush' * 8}",
        f"stoats://chat.example:/{'hush' * 8}/01ABC",
        f"sparetexts:///{'hush' * 8}/15550100100",
        "vikunjas://tasks.example/1",
    ],
)
def test_a_mistyped_address_does_not_mean_the_public_server(url):
    with pytest.raises(TargetError, match="public server") as caught:
        load(url)
    assert "hush" not in str(caught.value)


@pytest.mark.parametrize(
    "url",
    [
        "ntfys://ntfy.example/alarms",
        "ntfy://anna:secret@nas:8080/alarms/more",
        "ntfy://[::1]:8080/alarms",
        "ntfys://ntfy.example?to=alarms&mode=private",
        "ntfys://ntfy.sh/alarms",
        "ntfys://NTFY.sh?to=alarms",
        "ntfys://https://ntfy.sh/alarms",
        "https://ntfy.sh/alarms",
        "ntfy://alarms",
        "ntfys://alarms/?priority=max&token=tk_1",
        "ntfys://anna:secret@alarms/more?mode=cloud",
        f"fluxer://bot@{'1' * 18}/{'t' * 32}",
        f"https://api.fluxer.app/webhooks/{'1' * 18}/{'t' * 32}",
        f"stoat://{'t' * 64}/01ABC/01ABD",
        f"stoat://?bot_token={'t' * 64}&channel=01ABC",
        f"sparetext://{'t' * 32}/15550100100",
        f"vikunja://tk_{'a' * 40}/1",
    ],
)
def test_a_url_that_plainly_names_its_server_is_accepted(url):
    service = Service(1, url, 10_000)
    asyncio.run(service.load())
    assert service._plugin is not None


def texts_about(count, sensor):
    summary = NotificationSummary()
    for number in range(count):
        summary.add_begun(Alarm(f"$highway/alarms/{number}/{sensor}".encode(), "", "silent", 0, 0))
    return summary.texts()


@pytest.mark.parametrize("sensor", ["cellar" * 20, "теплица" * 20, "🧊" * 150, '"' * 190])
def test_a_text_for_ntfy_fits_in_bytes_and_as_json(web, sensor):
    for texts in (texts_about(50, sensor), [sensor * 99]):
        text = posted(web, f"ntfy://{web.address}/alarms?mode=private", *texts)["message"]
        assert 1000 < len(text.encode()) <= 4096
        assert len(web.requests[-1].body) <= 8000


@pytest.mark.parametrize(("status", "most", "attempts"), [(400, 300, 1), (413, 900, 1), (500, 900, 4)])
def test_a_refused_text_is_sent_again_shorter(web, status, most, attempts):
    web.answer = lambda request: (status if len(json.loads(request.body)["message"]) > most else 200, {})
    service, texts = Service(1, f"json://{web.address}/", 10_000), texts_about(50, "cellar")
    for _ in range(attempts - 1):
        with pytest.raises(TargetError):
            asyncio.run(service.send(texts))
    assert len(web.requests) == attempts - 1, "a service that is down gets no shorter text"
    asyncio.run(service.send(texts))
    (text,) = (json.loads(request.body)["message"] for request in web.taken)
    assert text in texts
    assert len(text) > most / 3


def test_a_service_that_refuses_every_text_gets_few(web):
    web.answer = lambda _: (400, {})
    with pytest.raises(TargetError, match="400"):
        send(f"json://{web.address}/", *texts_about(50, "cellar"))
    assert len(web.requests) <= 6


@pytest.mark.parametrize(("url", "key", "limit"), [(DISCORD, "content", 2000), (TELEGRAM, "text", 4096)])
def test_a_long_text_is_one_message_that_the_service_takes(web, url, key, limit):
    text = posted(web, url, *texts_about(500, "and so on " * 15))[key]
    assert len(text) <= limit
    assert "500 alarms" in text
    assert "Not listed" in text
    assert len(posted(web, url, "x" * 5000)[key]) <= limit
    assert len(web.requests) == 2


@pytest.mark.slow
@pytest.mark.parametrize("more", [",gone@plant.example", "&cc=gone@plant.example"])
def test_an_unknown_address_does_not_let_the_others_get_the_mail_again(more):
    with MailServer() as server:
        assert "not all recipients" in send(server.url + more, "warm")
        assert server.texts() == ["warm"]
        with pytest.raises(TargetError, match="550"):
            send(server.url.replace("operator", "gone"), "warm")


def test_errors_say_why_and_neither_they_nor_the_log_show_a_secret(web, caplog, monkeypatch):
    caplog.set_level(logging.DEBUG)
    log = io.StringIO()  # caplog also gets the lines that the root logger doesn't
    monkeypatch.setattr(logging.getLogger(), "handlers", [logging.StreamHandler(log)])
    web.answer = lambda _: (403, {})
    dead = f"127.0.0.1:{free_port()}"
    for url, reason in [
        (f"ntfy://anna:hush%21hush@{web.address}/hush-topic?mode=private", "403"),
        (f"json://{dead}/hushpath?token=hushtoken", "refused"),
        (f"mailto://anna:hushword@{dead}?from=a@plant.example&mode=insecure", "refused"),
        ("tgram://123456789:hush_hijklmnop/4711", "403"),
        ("tgram://1:hush/4711?mdv=hush&topic=hush", "(hidden)"),
        ("nothing://hush", "can't use this URL"),
    ]:
        with pytest.raises(TargetError, match=reason) as caught:
            send(url, "warm")
        assert "hush" not in str(caught.value)
    assert "hush" not in log.getvalue()


def test_a_service_that_never_answers_fails_after_the_timeout():
    with socket.create_server(("127.0.0.1", 0)) as mute, pytest.raises(TargetError, match=r"timeout=0\.1"):
        send(f"json://127.0.0.1:{mute.getsockname()[1]}/", "warm", timeout_ms=100)


def test_without_apprise_the_error_has_the_command(monkeypatch):
    monkeypatch.setitem(sys.modules, "apprise", None)
    with pytest.raises(TargetError, match=r"install.* 'apprise>="):
        send("json://127.0.0.1:1/", "warm")
