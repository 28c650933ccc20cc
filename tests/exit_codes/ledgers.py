"""The ledgers: each gives a program its job, and afterwards compares that job with what is stored, printed or waiting."""

import json
import random
import re
import string
import time
from collections import Counter

import pytest

from tests.exit_codes.relay import PUBLISH, SUBACK, TO_PROGRAM
from tests.exit_codes.servers import LOG, TOPIC, TOPICS, Nats
from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import output_of
from tests.harness.log_reader import read_log
from tests.harness.raw_client5 import RawClient5
from tests.importing.installation import Installation, needs_broker
from tests.jetstream.processes import storage_of

ALL = list(range(12))  # the numbers of a job's messages
MORE = list(range(12, 24))  # those that arrive for a second copy
# The last message is long, and doesn't compress. A full output ends inside it, where no later write reveals the cut.
_PADDING = "".join(random.Random(0).choices(string.ascii_letters, k=3500))
BYTES_UNTIL_LAST = 2560
_NEVER = 0xFFFF_FFFF


def payload(number):
    """Return a reading. Its number is in the name of a field, which every output format keeps."""
    return b'{"speed_kmh":150,"m%03d%b_end":1}' % (number, _PADDING.encode() if number == ALL[-1] else b"")


def numbers_in(data):
    """Return the numbers of the complete messages in an output."""
    return [int(number) for number in re.findall(rb"m(\d{3})[a-zA-Z]*_end", data)]


def stored_payloads(broker, log):
    """Return the payloads in a log, including those that nobody has waited for, as with QoS 0."""
    broker.store(f"{'highway' if log == LOG else log}/barrier", [b"barrier"])
    return [record["payload"].encode() for record in broker.records(log) if record["payload"] != "barrier"]


def dumped(directory):
    """Return the numbers of the messages in a data directory."""
    return numbers_in(output_of("log", "dump", TOPIC, "--data-dir", directory))


class Ledger:
    """Each subclass adds `check(stage)`, which fails unless the job of each copy that has succeeded is done.

    `report` is a pattern for the text that the program prints about its job.
    """

    settings = {}  # noqa: RUF012  keys of the broker's configuration
    report = None
    free_bytes = 10  # in a full standard output
    last_input = b""  # standard input gets it after the trouble

    def prepare(self, stage):
        """Create the job, before the trouble begins."""

    def begin(self, stage, copy):
        """Give a copy that has just started its input."""

    def add_work(self, stage):
        """Add enough work for a second copy."""

    def is_done(self, stage, copy):
        """Return whether a program that never ends by itself has done its job."""
        return False


# Programs that send.


class Sent(Ledger):
    """Each copy that succeeds has stored `numbers`. With `is_once`, no message is ever stored twice."""

    def __init__(self, numbers=ALL, *, is_once=False, report=None):
        self.numbers, self.is_once, self.report = numbers, is_once, report

    def prepare(self, stage):
        (stage.folder / "lines").write_bytes(b"\n".join(map(payload, self.numbers)))

    def stored(self, stage):
        return numbers_in(b"\n".join(stored_payloads(stage.broker, LOG)))

    def check(self, stage):
        stored = self.stored(stage)
        successes = sum(copy.has_succeeded for copy in stage.copies)
        due = Counter(self.numbers * (min(successes, 1) if self.is_once else successes))
        missing = due - Counter(stored)
        assert not missing, f"these messages are not stored: {sorted(missing)}"
        assert not self.is_once or len(stored) == len(set(stored)), f"messages are stored twice: {stored}"


class Piped(Sent):
    """The lines come from standard input, which stays open during the trouble."""

    last_input = payload(ALL[-1]) + b"\n"

    def begin(self, stage, copy):
        copy.type(b"".join(payload(number) + b"\n" for number in ALL[:-1]))


class Measured(Sent):
    """The program numbers its own readings."""

    def stored(self, stage):
        return [json.loads(one)["number"] for one in stored_payloads(stage.broker, LOG)]


class Counted(Sent):
    """The program makes up its messages, so they can only be counted."""

    def stored(self, stage):
        return [index % len(ALL) for index in range(len(stored_payloads(stage.broker, LOG)))]


class Imported(Sent):
    def prepare(self, stage):
        rows = [f"2024-03-13T10:{number:02}:00Z,{number}\n" for number in ALL]
        (stage.folder / "readings.csv").write_text("".join(["time,number\n", *rows]))

    def stored(self, stage):
        if not any(copy.has_succeeded for copy in stage.copies):
            return []  # the table may lack the column
        rows = output_of("query", "select number from readings", "--format", "csv", "--data-dir", stage.broker.data)
        return [int(float(row)) for row in rows.split()[1:]]


class Commanded(Ledger):
    """Each of two sensors has five stored commands, and none of them waits in its session any more."""

    report = rb"OK: each sensor got .* twice\n"

    def check(self, stage):
        if not (successes := sum(copy.has_succeeded for copy in stage.copies)):
            return
        stored = Counter(stored_payloads(stage.broker, LOG))
        commands = [b"command %d for sensor-%d" % (number, sensor) for number in range(5) for sensor in range(2)]
        assert min(stored[command] for command in commands) >= successes, f"commands are not stored: {stored}"
        assert stage.relay.seen[TO_PROGRAM, PUBLISH] >= len(commands), "the sensors can't have got their commands"


# Programs that read the log, which keeps the messages.


class Printed(Ledger):
    """Each copy that succeeds has printed `numbers` once, in order. With `follows`, Ctrl-C may end it after any line."""

    free_bytes = BYTES_UNTIL_LAST

    def __init__(self, numbers=ALL, *, follows=False, is_endless=False, settings=None):
        self.numbers, self.follows, self.is_endless, self.settings = numbers, follows, is_endless, settings or {}

    def prepare(self, stage):
        stage.broker.store(TOPIC, map(payload, ALL))

    def is_done(self, stage, copy):
        return self.is_endless and ALL[-1] in numbers_in(copy.printed())

    def due(self, stage, copy):
        return self.numbers

    def check(self, stage):
        for copy in stage.copies:
            printed, due = numbers_in(copy.printed()), self.due(stage, copy)
            if copy.is_closed or (copy.is_interrupted and self.follows):
                due = due[: len(printed)]
                assert set(ALL) <= set(numbers_in(b"".join(stored_payloads(stage.broker, LOG)))), (
                    "the log has lost some"
                )
            assert printed == due or not copy.has_succeeded, f"it has printed {printed} instead of {due}"


class Live(Printed):
    """The messages of each copy are published once it has subscribed."""

    def prepare(self, stage):
        pass

    def begin(self, stage, copy):
        def subscriptions():
            return stage.relay.seen[TO_PROGRAM, SUBACK]

        stage.wait(lambda: subscriptions() == len(stage.copies) or copy.code is not None, "doesn't subscribe")
        if copy.code is None and not stage.is_refusing:
            stage.broker.store(TOPIC, map(payload, self.due(stage, copy)))

    def due(self, stage, copy):
        return ALL if copy is stage.copies[0] else MORE


class Replayed(Printed):
    """The report counts the replayed messages. The measurement ends after a second without a message."""

    report = rb'\{"messages": \d+, .*\}\n'
    free_bytes = Ledger.free_bytes

    def check(self, stage):
        succeeded = [copy for copy in stage.copies if copy.has_succeeded and not copy.is_closed]
        counts = [json.loads(copy.printed())["messages"] for copy in succeeded]
        assert sum(counts) <= stage.relay.seen[TO_PROGRAM, PUBLISH], "it reports more messages than it has got"
        for copy, count in zip(succeeded, counts, strict=True):
            assert count == len(ALL) or time.monotonic() - copy.started >= 1, f"it has stopped after {count} messages"


class Written(Printed):
    """After a success, the file `name` has each message once, in order, and begins with `header`."""

    free_bytes = Ledger.free_bytes

    def __init__(self, name, *, header=b"", report=None):
        super().__init__()
        self.name, self.header, self.report = name, header, report

    def written(self, stage, path):
        if path.suffix == ".parquet":
            from pyarrow import parquet

            return numbers_in(str(parquet.ParquetFile(path).read().to_pylist()).encode())
        assert path.read_bytes().startswith(self.header), f"{path.name} lacks its header"
        return numbers_in(path.read_bytes())

    def check(self, stage):
        if any(copy.has_succeeded for copy in stage.copies):
            paths = list(stage.work.glob(self.name))
            assert paths, f"{self.name} is missing"
            for path in paths:
                written = self.written(stage, path)
                assert written == ALL, f"{path.name} has the messages {written}"


class Copied(Written):
    """The program appends 12 messages to its file, from where the file ends."""

    def add_work(self, stage):
        stage.broker.store(TOPIC, map(payload, MORE))

    def written(self, stage, path):
        written = super().written(stage, path)
        assert len(written) == len(set(written)), f"{path.name} has messages twice: {written}"
        return written if len(stage.copies) == 1 else written[: len(ALL)]


class BackedUp(Written):
    def written(self, stage, path):
        restored = stage.folder / f"restored-{path.name}"
        output_of("backup", "restore", path, restored)
        return dumped(restored)


class Restored(Written):
    def prepare(self, stage):
        super().prepare(stage)
        output_of("backup", "create", stage.folder / "backup", "--data-dir", stage.broker.data)

    def written(self, stage, path):
        return dumped(path)


class MovedIn(Written):
    """The messages wait in a session of mosquitto."""

    def prepare(self, stage):
        if needs_broker.args[0]:
            pytest.skip(needs_broker.kwargs["reason"])
        site = Installation(stage.folder)
        with site.mosquitto(), RawClient5.connected(site.port, "") as writer:
            open_session(site.port, "job", TOPIC, 1)
            for number in ALL:
                writer.publish(TOPIC, payload(number))

    def written(self, stage, path):
        return dumped(path / "highway-data")


class Migrated(Printed):
    """After a success, a node of the new cluster has each message once, in order."""

    report = rb"moved and verified .*\nstart the new broker .*\n"
    free_bytes = Ledger.free_bytes

    def prepare(self, stage):
        super().prepare(stage)
        stage.broker.stop()
        stage.server = Nats()
        stage.callback(stage.server.end)
        (stage.folder / "node").mkdir()
        stage.node = BrokerProcess(stage.folder / "node", topics=TOPICS, storage=storage_of(stage.server))

    def check(self, stage):
        if any(copy.has_succeeded for copy in stage.copies):
            with stage.node:
                stored = numbers_in(b"".join(record.payload for record in read_log(stage.node.port, "highway/#")))
            assert stored == ALL, f"the cluster has the messages {stored}"


# Programs that take messages from a session or a group, which then forgets them.


def open_session(port, client_id, topic_filter, qos, **properties):
    client = RawClient5.connected(port, client_id, clean_start=False, session_expiry_interval=_NEVER)
    assert client.subscribe((topic_filter, qos), **properties) == [qos]
    client.leave()


class Taken(Ledger):
    """Each message is printed or still waits, whatever the exit code. A copy that succeeds has printed `count`."""

    topic = TOPIC

    def __init__(self, count, qos=1, published_qos=1):
        """`qos` is that of the subscription, which an earlier run has left in the session."""
        self.count, self.qos, self.published_qos = count, qos, published_qos
        self.free_bytes = BYTES_UNTIL_LAST if count == len(ALL) else 100  # inside the third message

    def prepare(self, stage):
        open_session(stage.broker.port, "job", TOPIC, self.qos)
        self.give(stage, ALL)

    def add_work(self, stage):
        self.give(stage, MORE)

    def give(self, stage, numbers):
        stage.broker.store(self.topic, map(payload, numbers), qos=self.published_qos)
        stage.given += numbers

    def next_reader(self, port):
        return RawClient5.connected(port, "job", clean_start=False)

    def waiting(self, stage):
        """Return the numbers that the next reader gets before a new message."""
        stage.broker.store(self.topic, [b"barrier"], qos=self.published_qos)
        with self.next_reader(stage.broker.port) as reader:
            return numbers_in(b"".join(iter(lambda: reader.message().payload, b"barrier")))

    def handled(self, stage):
        return numbers_in(b"".join(copy.printed() for copy in stage.copies))

    def check(self, stage):
        lost = set(stage.given) - {*self.handled(stage), *self.waiting(stage)}
        assert not lost, f"these messages are neither handled nor waiting: {sorted(lost)}"
        for copy in stage.copies:
            if copy.has_succeeded and not (copy.is_interrupted or copy.is_closed):
                assert len(numbers_in(copy.printed())) == self.count, f"it hasn't printed {self.count} messages"


class Shared(Taken):
    """The messages are the jobs of a named group."""

    settings = {"groups": {"workers": {"topic": "jobs/#"}}}  # noqa: RUF012
    topic = "jobs/print"

    def prepare(self, stage):
        self.give(stage, ALL)

    def next_reader(self, port):
        reader = RawClient5.connected(port, "next")
        assert reader.subscribe(("$share/workers/jobs/#", 1)) == [1]
        return reader


class Transformed(Taken):
    """Each message has one stored result, or still waits."""

    report = rb"subscribed to .*\n"

    def __init__(self):
        super().__init__(count=0)
        self.free_bytes = Ledger.free_bytes

    def prepare(self, stage):
        open_session(stage.broker.port, "speeding", "highway/+/telemetry", 1, user_property=[("with-offset", "1")])
        self.give(stage, ALL)

    def next_reader(self, port):
        return RawClient5.connected(port, "speeding", clean_start=False)

    def is_done(self, stage, copy):
        return re.search(self.report, copy.printed()) and len(stage.broker.records("speeding")) >= len(stage.given)

    def handled(self, stage):
        results = numbers_in(b"".join(stored_payloads(stage.broker, "speeding")))
        assert len(results) == len(set(results)), f"results are stored twice: {results}"
        return results
