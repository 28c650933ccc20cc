"""A secret in a sink's URL reaches its server, and no log line, error or answer of the API."""

import asyncio

import pytest

from highway.config import Source
from highway.config.files.yaml_output import dump_yaml, shown_tree
from highway.config.forwarders.sink_urls import MaskedUrl
from highway.config.forwarders.sinks import SinkSection
from highway.errors import ConfigError, HighwayError
from highway.sinks.http import HttpTarget
from highway.sinks.influxdb import InfluxdbTarget
from tests.harness.commands import highway

KEY = "hunter2"


@pytest.mark.parametrize(
    ("kind", "url", "shown"),
    [
        ("http", "https://a:1/", "https://a:1/"),
        ("http", "https://[::1]:1/hooks/KEY?to=a@b&sig=KEY#KEY", "https://[::1]:1/*?to=*&sig=*#*"),
        ("http", "https://KEY@a?KEY&KEY==", "https://*@a?*&*"),
        ("http", "https://anna:KEY/KEY@a/", "https://*"),
        ("influxdb", "http://a/write?db=b&u=KEY&rp=c;key=KEY", "http://a/write?db=b&u=*&rp=*"),
        ("influxdb", "http://a/write&key=KEY", "http://*"),
        ("postgresql", "postgres://u@a:1,b/c?ssl=true&options=KEY", "postgres://u@a:1,b/c?ssl=true&options=*"),
        ("postgresql", "postgres:///c?host=/run&sslpassword=KEY", "postgres:///c?host=/run&sslpassword=*"),
        ("postgresql", "postgres://a,[::1],[::2]:1/c?options=KEY", "postgres://a,[::1],[::2]:1/c?options=*"),
        ("postgresql", "postgres://u:12/KEY@a/c", "postgres://*"),
    ],
)
def test_only_harmless_parts_are_shown(kind, url, shown):
    assert MaskedUrl(kind, url).shown == shown.replace("*", "(hidden)")


@pytest.mark.parametrize(
    "target",
    [
        "http: {url: 'https://a/readings'}",
        "influxdb: {url: 'http://a/write?db=b&u=c'}",
        "postgresql: {url: 'postgresql://a/b?options=c', table: d}",
    ],
)
def test_a_url_that_config_show_has_masked_is_refused(target, tmp_path):
    path = tmp_path / "c.yaml"
    path.write_text(f"sinks: {{app: {{topics: [a], {target}}}}}")
    path.write_text(dump_yaml(shown_tree(Source(path, environ={}).load())))
    with pytest.raises(ConfigError, match="copy the URL from the original file"):
        Source(path, environ={}).load()


@pytest.mark.parametrize(
    "typed",
    [
        "http: URL",
        "http: [URL]",
        "http: {URL}",
        "http: {url: URL, x}",
        "http: {url: ['URL']}",
        "http: {uri: 'URL'}",
        "http: {url: 'URL}",
        "http:\n      url URL",
        "http:\n      url:URL",
        "http:\n      url:URL\n      cafile: a",
        "http:\n      URL: a",
        "http:\n      url: <URL>",
        "http:\n      url: URL\n      url: URL",
        "url: URL",
        "URL",
        "postgresql: postgresql://a/b?jwt=hunter2",
        "postgresql: {url: 'postgresql://a:[hunter2]@b/c'}",
    ],
)
@pytest.mark.parametrize("url", [f"https://a/{KEY}", f"https://a:1/in?to=a@b&code={KEY}"])
def test_a_configuration_error_quotes_no_secret(typed, url, tmp_path):
    (tmp_path / "c.yaml").write_text(f"sinks:\n  app:\n    topics: [a]\n    {typed.replace('URL', url)}\n")
    with pytest.raises(ConfigError) as raised:
        Source(tmp_path / "c.yaml", environ={}).load()
    assert KEY not in str(raised.value)


@pytest.mark.parametrize(
    "answer",
    [
        b"unknown command PATH\r\n\r\n",
        b"HTTP/1.1 302 Found\r\nLocation: PATH\r\nServer: a",
        b"HTTP/1.1 400 No PATH\r\n\r\n",
        b"HTTP/1.1 404 Not Found\r\n\r\nCannot POST PATH",
        b"HTTP/1.1 500 Error\r\nTransfer-Encoding: chunked\r\n\r\nPATH\r\n",
    ],
)
@pytest.mark.parametrize("target_class", [HttpTarget, InfluxdbTarget])
def test_an_answer_that_quotes_the_url_is_reported_without_the_secret(answer, target_class):
    async def serve(reader, writer):
        request = await reader.readuntil(b"[]" if target_class is HttpTarget else b"\r\n\r\n")
        writer.write(answer.replace(b"PATH", request.split()[1]))
        writer.close()

    async def post():
        async with await asyncio.start_server(serve, "127.0.0.1") as server:
            url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/write?sig={KEY}%2f%2B{KEY}%3d"
            target = target_class(SinkSection.model_validate({"topics": ["a"], target_class.kind: {"url": url}}))
            await target.connect()
            try:
                await target.write([])
            finally:
                await target.close()

    with pytest.raises(HighwayError) as raised:
        asyncio.run(post())
    assert KEY not in str(raised.value)


@pytest.mark.slow
def test_a_reload_replaces_a_key_without_showing_it_or_repeating_messages(new_sink, web):
    sink = new_sink(http={"url": f"{web.url}/{KEY}?code={KEY}old"})
    sink.publish("plant/a", 1)
    sink.wait_until_sent()
    web.answer = lambda request: (200 if request.path.endswith("new") else 401, {})
    sink.publish("plant/a", 2)
    status = sink.wait_for(lambda status: status["error"])
    commands = ("config show", "config show --effective", "sink test up", "sink show up", "status")
    results = [highway(*command.split(), "-c", sink.process.config) for command in commands]
    sink.reload(http={"url": f"{web.url}/{KEY}?code={KEY}new"})
    sink.wait_until_sent()
    taken = [(request.path, request.body.count(b"offset")) for request in web.taken]
    assert taken == [(f"/{KEY}?code={KEY}old", 1), (f"/{KEY}?code={KEY}new", 1)]
    sink.process.wait_for_line("sinks.up.http.url: a hidden part has changed")
    assert KEY not in f"{status}{sink.process.stderr}{[(one.out, one.err) for one in results]}"
