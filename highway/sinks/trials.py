"""Send a test message to a sink's target, without a running broker."""

import asyncio

from highway.config.sinks import SinkSection
from highway.errors import HighwayError

from .http import HttpTarget
from .notify.services import Service


def try_sink(name: str, section: SinkSection) -> list[tuple[str, str]]:
    """Test a `notify` or `http` sink. Return (target, error message or "") for each of its targets."""
    return asyncio.run(_post(section) if section.http else _notify(name, section))


async def _post(section: SinkSection) -> list[tuple[str, str]]:
    target = HttpTarget(section)
    try:
        await target.connect()
        await target.write([])
    except HighwayError as error:
        return [(target.address, str(error))]
    finally:
        await target.close()
    return [(target.address, "")]


async def _notify(name: str, section: SinkSection) -> list[tuple[str, str]]:
    async def send(service: Service) -> tuple[str, str]:
        try:
            return service.name, await service.send([f"This is a trial of the sink {name}."])
        except HighwayError as error:
            return service.name, str(error)

    assert section.notify is not None
    services = [Service(line, url, section.timeout) for url, line in section.notify.read_urls().items()]
    return await asyncio.gather(*map(send, services))
