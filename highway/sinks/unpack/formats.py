"""Choose the format of a sink."""

from highway.broker.core import Core
from highway.config.sinks import SinkSection
from highway.config.unpack_checks import has_protobuf
from highway.extras import install_command
from highway.sinks.sink import TargetError

from .json_format import JsonFormat
from .line_protocol import InfluxFormat
from .readings import Format


def format_of(core: Core, sink_name: str, section: SinkSection) -> Format:
    """Create the decoder for an `unpack` sink's format. Raises TargetError if the format's library is missing."""
    unpack = section.unpack
    assert unpack is not None
    if unpack.format == "json":
        return JsonFormat(unpack)
    if unpack.format == "influx":
        return InfluxFormat(unpack)
    if not has_protobuf():
        raise TargetError(f"the extra `sparkplug` is missing; install it with: {install_command('sparkplug')}")
    from .sparkplug import SparkplugFormat  # noqa: PLC0415  needs the extra

    return SparkplugFormat(unpack, core, sink_name, section.topics)
