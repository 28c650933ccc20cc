"""A sink says why it can't reach its server."""

import pytest

from tests.harness.broker_process import free_port

pytestmark = pytest.mark.slow


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "url", "settings"),
    [
        ("http", "http://127.0.0.1:{}/rows", {}),
        ("http", "https://localhost:{}/rows", {}),
        ("postgresql", "postgresql://highway@localhost:{}/plant", {"table": "readings"}),
    ],
)
def test_a_server_that_is_down_gives_connection_refused(new_sink, kind, url, settings):
    sink = new_sink(**{kind: {"url": url.format(free_port()), **settings}})
    sink.publish("plant/a", {"speed": 1})
    error = sink.wait_for(lambda status: status["error"])["error"]
    assert "Connection refused" in error
    assert "ssl" not in error
