"""`highway log inspect`: list the segments and frames of logs."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from highway.cli.console.output import json_option, number, print_objects, remark, size, wants_json
from highway.cli.installation.config_search import broker_options
from highway.cli.installation.data_directory import view_of
from highway.foundations.log_lines import counted, rfc3339
from highway.storage.checking.log_check import check_segment
from highway.storage.recovery.log_recovery import RecoveredLog
from highway.storage.segment.format import CODECS, FrameHeader

_CODECS = {number: name for name, number in CODECS.items()}


@click.command()
@click.argument("name", metavar="[LOG]", required=False)
@broker_options
@json_option
def inspect(name: str | None, data_dir: Path) -> None:
    """List the frames in the segments of LOG, or of every log: offsets, records, bytes, codec and times.

    A frame is a batch of records that were written together. The command only reads, so a broker may be running. The
    newest messages may still be in the broker's memory and journal, and not yet in a segment. Damaged frames are left
    out: `highway log verify` lists them.
    """
    view = view_of(data_dir, [name] if name else [])
    stored = view.logs
    names = [name] if name else sorted(stored)
    print_objects([frame for log_name in names for frame in _frames_of(stored[log_name])], _frame_row)
    for log_name in () if wants_json() else names:
        if count := sum(batch.count for _, batch in stored[log_name].tail):
            remark(f"log {log_name}: {counted(count, 'record')} in the journal, not yet in a segment")


def _frames_of(log: RecoveredLog) -> Iterator[dict[str, Any]]:
    for segment in log.segments:
        try:
            frames = check_segment(segment).frames
        except FileNotFoundError:  # deleted by retention
            continue
        for position, frame in frames.items():
            yield {"log": log.state.name, "segment": segment.path.name, "position": position, **_frame_fields(frame)}


def _frame_fields(frame: FrameHeader) -> dict[str, Any]:
    return {
        "base_offset": frame.base_offset,
        "end_offset": frame.end_offset,
        "records": frame.record_count,
        "raw_bytes": frame.uncompressed_length,
        "stored_bytes": frame.frame_length,
        "codec": _CODECS[frame.codec],
        "epoch": frame.epoch,
        "min_ms": frame.min_ms,
        "max_ms": frame.max_ms,
    }


def _frame_row(frame: dict[str, Any]) -> dict[str, str]:
    return {
        "LOG": frame["log"],
        "SEGMENT": frame["segment"],
        "POSITION": str(frame["position"]),
        "OFFSETS": f"{frame['base_offset']}..{frame['end_offset'] - 1}",
        "RECORDS": number(frame["records"]),
        "RAW": size(frame["raw_bytes"]),
        "STORED": size(frame["stored_bytes"]),
        "CODEC": frame["codec"],
        "FIRST": rfc3339(frame["min_ms"]),
        "LAST": rfc3339(frame["max_ms"]),
    }
