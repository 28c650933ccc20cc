"""Choose the format of a sink."""

from highway.broker.core import Core
from highway.config.forwarders.sinks import SinkSection
from highway.foundations.extras import install_command
from highway.sinks.sink import TargetError

from .json_format import JsonFormat
from .line_protocol import InfluxFormat
from .readings import Format


def format_of(core: Core, sink_name: str, section: SinkSection) -> Format:
    """Create the decoder for an `unpack` sink's format.

    Raises TargetError if the format's library is missing, and DescriptorsError.
    """
    unpack = section.unpack
    assert unpack is not None
    if extra := unpack.missing_extra():
        raise TargetError(f"the extra `{extra}` is missing; install it with: {install_command(extra)}")
    match unpack.format:
        case "json":
            return JsonFormat(unpack)
        case "influx":
            return InfluxFormat(unpack)
        case "sparkplug":
            from .sparkplug import SparkplugFormat  # noqa: PLC0415  needs the extra

            return SparkplugFormat(unpack, core, sink_name, section.topics)
        case "cbor":
            from .cbor_format import CborFormat  # noqa: PLC0415  needs the extra

            return CborFormat(unpack)
        case "msgpack":
            from .msgpack_format import MsgpackFormat  # noqa: PLC0415  needs the extra

            return MsgpackFormat(unpack)
        case "protobuf":
            from .protobuf_format import ProtobufFormat  # noqa: PLC0415  needs the extra

            return ProtobufFormat(unpack)
