"""The readings in a data directory, as a command finds them."""

from highway.broker.history_logs import history_log_of
from highway.config.last_run import descriptions_of
from highway.descriptions import UNDESCRIBED
from highway.history.stored import stored_mark
from highway.readings.blocks import Block
from highway.readings.coverage import Extent, coverage_of
from highway.readings.decoding import parse_payload
from highway.storage.checking.directory_view import look_at
from highway.storage.checking.stored_records import iterate_records


def _fail(lost):
    raise AssertionError(lost)


def stored_contents(directory, name):
    """Return the parsed payloads of a log: those in the blocks of its history, and those only in its messages."""
    view = look_at(directory)
    logs, descriptions = view.logs, descriptions_of(directory, view.recovered.meta)
    log, history = logs[name], logs[history_log_of(name)]
    extents = [Extent(one.state.log_start, one.state.gaps) for one in (log, history)]
    description = descriptions.get(name, UNDESCRIBED)
    coverage = coverage_of(stored_mark(history, _fail), *extents, description, log.calendar.wall_ms)
    records = iterate_records(history, coverage.blocks.start, coverage.blocks.stop, _fail)
    blocks = [Block(payload) for offset, _, _, topic, _, payload in records if coverage.counts(offset, topic, payload)]
    parts = coverage.uncovered(range(log.state.log_start, log.end))
    messages = [record for part in parts for record in iterate_records(log, part.start, part.stop, _fail)]
    return [content for block in blocks for content in block.contents()], [parse_payload(one[5]) for one in messages]
