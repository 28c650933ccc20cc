"""Create the sink that a section of the configuration describes. A broker without sinks never imports this module."""

from pkgutil import resolve_name

from highway.broker import Broker
from highway.config.forwarders.sinks import SinkSection

from .database import DatabaseSink
from .sink import Sink


def new_sink(broker: Broker, name: str, section: SinkSection, client_id: str, *shared: object) -> Sink:
    """Return a running sink. `shared` has the further arguments of its class: objects that the server uses too."""
    writer = resolve_name(f"{__package__}.{section.kind.writer}")
    if issubclass(writer, Sink):
        sink: Sink = writer(broker, name, section, client_id, *shared)
        return sink
    return DatabaseSink(broker, name, section, client_id, writer(section))
