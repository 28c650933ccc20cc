"""A broker with a sink, and publishing readings to it."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.bridge.conftest import QUICK, TOPICS, Forwarding
from tests.sinks.servers import WebServer


class Sinking(Forwarding):
    """A broker with the sink `up`, which writes everything below plant/."""

    def __init__(self, directory: Path, broker: dict[str, Any], **settings: Any) -> None:
        self.sink = {"topics": ["plant/#"], "backoff": QUICK["backoff"], **settings}
        super().__init__(directory, sinks={"up": self.sink}, **broker)

    def publish(self, topic: str, *payloads: object) -> None:
        """Publish payloads; those that aren't bytes become JSON."""
        with self.process.client("device") as device:
            for payload in payloads:
                device.publish(topic, payload if isinstance(payload, bytes) else json.dumps(payload).encode())

    def reload(self, **settings: Any) -> None:
        """Change settings of the sink in the running broker."""
        self.sink |= settings
        self.process.write_config({"topics": TOPICS, "sinks": {"up": self.sink}})
        self.command("reload", group=())


def secret_file(path: Path, text: str) -> dict[str, str]:
    """Write a secret, and return the setting that names its file."""
    path.write_text(text)
    path.chmod(0o600)
    return {"file": str(path)}


@pytest.fixture
def web() -> Iterator[WebServer]:
    with WebServer() as server:
        yield server


@pytest.fixture
def new_sink(tmp_path: Path) -> Iterator[Callable[..., Sinking]]:
    """Start a broker with a sink; the arguments are settings of the sink, and `broker` has those of the broker."""
    sinks: list[Sinking] = []

    def new_sink(broker: dict[str, Any] | None = None, **settings: Any) -> Sinking:
        sinks.append(Sinking(tmp_path / f"broker{len(sinks)}", broker or {}, **settings))
        sinks[-1].process.start()
        return sinks[-1]

    yield new_sink
    for sink in sinks:
        if sink.process.process is not None:
            sink.process.kill()
