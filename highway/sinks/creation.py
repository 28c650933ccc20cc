"""Create the sink that a section of the configuration describes. A broker without sinks never imports this module."""

from highway.broker import Broker
from highway.config.sinks import SinkSection

from .database import DatabaseSink
from .http import HttpTarget
from .influxdb import InfluxdbTarget
from .parquet import ParquetSink
from .postgresql import PostgresqlTarget
from .sink import Sink
from .unpack.sink import UnpackSink


def new_data_sink(broker: Broker, name: str, section: SinkSection, client_id: str) -> Sink:
    """Return a sink of any kind but `notify`."""
    if section.unpack is not None:
        return UnpackSink(broker, name, section, client_id)
    if section.parquet is not None:
        return ParquetSink(broker, name, section, client_id)
    if section.http is not None:
        return DatabaseSink(broker, name, section, client_id, HttpTarget(section))
    if section.influxdb is not None:
        return DatabaseSink(broker, name, section, client_id, InfluxdbTarget(section))
    assert section.postgresql is not None  # `check_sinks` ensures that each sink has exactly one target
    return DatabaseSink(broker, name, section, client_id, PostgresqlTarget(section))
