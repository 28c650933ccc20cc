"""The URLs of a sink, and the sentences that the broker tells them, without any storage."""

import asyncio
import json
from contextlib import aclosing

import pytest

from highway.clock import SystemClock
from highway.config.forwarders.sinks import SinkSection
from highway.sinks.notify.urls import MAX_TOLD, Urls
from highway.tasks import Tasks
from tests.harness.broker_process import wait_until
from tests.sinks.conftest import secret_file
from tests.sinks.mail_server import IGNORE_PGPY

pytestmark = IGNORE_PGPY


class OpenUrls(Urls):
    """For `aclosing`."""

    def __init__(self, path, *urls, topics=("$highway/alarms/#",), **notify):
        notify = {"urls": secret_file(path, "\n".join(urls)), "pause": "100ms", **notify}
        section = SinkSection.model_validate(
            {"topics": list(topics), "backoff": "100ms", "notify": notify}, context=path.parent
        )
        super().__init__(Tasks(SystemClock()), "phone", section)

    aclose = Urls.close


async def until(condition):
    await asyncio.to_thread(wait_until, condition)


def texts_at(web, path):
    return [json.loads(request.body)["message"] for request in web.taken if request.path == path]


@pytest.mark.slow
def test_each_url_gets_each_sentence_once_and_a_dead_one_the_newest(tmp_path, web):
    web.answer = lambda request: (503 if request.path == "/dead" else 200, {})

    async def main():
        async with aclosing(
            OpenUrls(tmp_path / "urls", *(f"json://{web.address}/{x}" for x in ("dead", "ok")))
        ) as urls:
            urls.tell("The disk is\nfull.", urgent=True)
            await until(lambda: texts_at(web, "/ok") and urls.failing)
            (first,) = urls.failing
            assert first.description.startswith("line 1 (json): ")
            for number in range(MAX_TOLD):
                urls.tell(str(number), urgent=False)
            tried = len(web.requests)
            await until(lambda: len(texts_at(web, "/ok")) == 2 and len(web.requests) > tried + 2)
            assert urls.failing == [first]
            web.answer = lambda _: (200, {})
            await until(lambda: not urls.failing)

    asyncio.run(main())
    numbers = "\n".join(map(str, range(MAX_TOLD)))
    assert (texts_at(web, "/ok"), texts_at(web, "/dead")) == (["The disk is full.", numbers], [numbers])


def test_a_broken_url_or_file_fails_before_any_message_and_the_last_urls_stay(tmp_path, web):
    async def main():
        path = tmp_path / "urls"
        async with aclosing(OpenUrls(path, "smtp://secret", f"json://{web.address}/", only="urgent")) as urls:
            await until(lambda: urls.failing)
            path.unlink()
            await until(lambda: len(urls.failing) == 2)
            assert [failure.name for failure in urls.failing] == ["the file of URLs", "line 1 (smtp)"]
            assert "secret" not in urls.failing[1].description
            assert not web.requests
            urls.tell("A certificate ends.", urgent=False)
            urls.tell("The disk is full.", urgent=True)
            await until(lambda: web.taken)

    asyncio.run(main())
    assert texts_at(web, "/") == ["The disk is full."]


@pytest.mark.parametrize(
    ("topic", "names_alarms"),
    [("$highway/alarms/cold/+", True), ("$highway/#", True), ("+/$highway/alarms/#", True), ("#", False)],
)
def test_a_sink_notifies_of_alarms_if_its_topics_name_them(tmp_path, topic, names_alarms):
    async def main():
        async with aclosing(OpenUrls(tmp_path / "urls", "json://127.0.0.1/", topics=["door", topic])) as urls:
            return urls.notifies_of_alarms

    assert asyncio.run(main()) is names_alarms
