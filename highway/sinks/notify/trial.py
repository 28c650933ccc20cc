"""Send a test message to each URL of a `notify` sink."""

import asyncio

from highway.config.forwarders.sinks import SinkSection
from highway.errors import HighwayError
from highway.sinks.trials import Trial

from .services import Service


async def notify_everyone(name: str, section: SinkSection) -> list[Trial]:
    """Return the result for each URL."""

    async def send(service: Service) -> Trial:
        try:
            return Trial(service.name, await service.send([f"This is a trial of the sink {name}."]))
        except HighwayError as error:
            return Trial(service.name, str(error))

    assert section.notify is not None
    services = [Service(line, url, section.timeout) for url, line in section.notify.read_urls().items()]
    return await asyncio.gather(*map(send, services))
