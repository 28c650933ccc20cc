"""`highway log inspect`: list the segments and frames of logs."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from highway.cli.console.exits import Exit
from highway.cli.console.output import json_option, number, print_objects, remark, size, wants_json
from highway.cli.installation.config_search import broker_options
from highway.cli.installation.data_directory import view_of
from highway.foundations.log_lines import counted, rfc3339
from highway.storage.checking.directory_view import DirectoryView
from highway.storage.checking.log_check import SegmentCheck, check_segment
from highway.storage.recovery.log_recovery import RecoveredLog
from highway.storage.segment.format import CODECS, FrameHeader

_CODECS = {number: name for name, number in CODECS.items()}


@click.command()
@click.argument("name", metavar="[LOG]", required=False)
@broker_options
@click.option(
    "--verify", is_flag=True, help="Report damage, with exit code 5. With --json, print one object for each log."
)
@json_option
def inspect(name: str | None, data_dir: Path, *, verify: bool) -> int:
    """List the frames in the segments of LOG, or of every log: offsets, records, bytes, codec and times.

    A frame is a batch of records that were written together. The command only reads, so a broker may be running. The
    newest messages may still be in the broker's memory and journal, and not yet in a segment. Damaged frames are left
    out: `highway log verify` lists them.
    """
    view = view_of(data_dir, [name] if name else [])
    stored = view.logs
    names = [name] if name else sorted(stored)
    logs = [_log_fields(view, stored[log_name]) for log_name in names]
    if verify and wants_json():
        print_objects(logs, _frame_row)
    else:
        print_objects([frame for log in logs for frame in _frames_of(log)], _frame_row)
    for log_name in () if wants_json() else names:
        if count := sum(batch.count for _, batch in stored[log_name].tail):
            remark(f"log {log_name}: {counted(count, 'record')} in the journal, not yet in a segment")
    if not verify:
        return Exit.SUCCESS
    for log in logs:
        for segment in log["segments"]:
            for fault in segment["faults"]:
                remark(f"log {log['log']}, segment {segment['file']}: {fault}")
    return Exit.DAMAGED if any(log["damaged"] for log in logs) else Exit.SUCCESS


def _log_fields(view: DirectoryView, log: RecoveredLog) -> dict[str, Any]:
    segments = []
    for segment in log.segments:
        with suppress(FileNotFoundError):  # deleted by retention
            segments.append(_segment_fields(check_segment(segment)))
    return {
        "log": log.state.name,
        "directory": str(view.layout.log_directory(log.state.name, log.state.uuid)),
        **_totals([frame for segment in segments for frame in segment["frames"]]),
        "damaged": any(segment["faults"] for segment in segments),
        "segments": segments,
    }


def _frames_of(log: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield an object for each frame of a log.

    For compatibility with scripts written for the first release, each object also has the keys of a log object,
    describing a log with only this frame.
    """
    for segment in log["segments"]:
        for frame in segment["frames"]:
            as_log = log | _totals([frame]) | {"segments": [segment | {"frames": [frame]}]}
            yield {"log": log["log"], "segment": segment["file"]} | frame | as_log


def _totals(frames: list[dict[str, Any]]) -> dict[str, Any]:
    totals = {key: sum(frame[key] for frame in frames) for key in ("records", "raw_bytes", "stored_bytes")}
    return {**totals, "ratio": round(totals["raw_bytes"] / totals["stored_bytes"], 2) if frames else None}


def _segment_fields(check: SegmentCheck) -> dict[str, Any]:
    faults = [f"damaged: bytes {lost.position}..{lost.end_position - 1}: {lost.reason}" for lost in check.damaged]
    if check.header_damaged:
        faults.append("damaged: the header, of which a copy is intact")
    return {
        "file": check.segment.path.name,
        "sealed": check.segment.sealed,
        "file_bytes": check.size,
        "faults": faults,
        "frames": [{"position": position, **_frame_fields(frame)} for position, frame in check.frames.items()],
    }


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
