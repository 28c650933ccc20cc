"""The rule of all programs, and the combinations on which a run checks it."""

import math
import random
import re
import signal

import pytest

from highway.cli.console.exits import Exit
from tests.exit_codes.relay import PUBLISH, SUBSCRIBE, TO_BROKER
from tests.exit_codes.stage import Stage
from tests.exit_codes.table import EXCLUDED, PROGRAMS, SAMPLE, TROUBLES
from tests.harness.depth import DEPTH, FIRST_SEED

_TRACEBACK = re.compile(r"^Traceback |^\s+at .+:\d+:\d+\)?$", re.MULTILINE)  # of Python, and of Node.js
_WARNING_AT_START = re.compile(r"^highway: with QoS \d, .*", re.MULTILINE)  # it explains no failure


def troubles_of(name):
    return [trouble for trouble, details in TROUBLES.items() if details.applies(PROGRAMS[name])]


def combinations(names):
    """Yield the test parameters of some programs. A depth of 1/3 selects a third of each program's troubles."""
    for name in names:
        troubles = troubles_of(name)
        chosen = random.Random(f"{FIRST_SEED} {name}").sample(troubles, math.ceil(len(troubles) * min(1, DEPTH)))
        for trouble in troubles:
            if (name, trouble) in SAMPLE:
                yield pytest.param(name, trouble)
            elif trouble in chosen:
                yield pytest.param(name, trouble, marks=pytest.mark.slow)


def check_rule(name, trouble_name, folder):
    """Run a program under a trouble. An exclusion excuses only an unfinished job, and no silence or traceback."""
    trouble = TROUBLES[trouble_name]
    with Stage(PROGRAMS[name], folder, trouble.limits) as stage:
        stage.is_excused = any(name in limit.programs and trouble_name in limit.troubles for limit in EXCLUDED)
        stage.prepare()
        trouble.cause(stage)
        stage.finish()
        for copy in stage.copies:
            print(copy)  # noqa: T201  pytest shows it with a failure
            _check_words(stage, copy, trouble.why)
        _check_row(stage)
        if not stage.is_excused:
            _check_job(stage)


def _check_words(stage, copy, why):
    said = copy.said()
    assert not _TRACEBACK.search(said), "it has printed a traceback"
    if copy.has_succeeded or (copy.is_interrupted and copy.code == -signal.SIGINT):
        return  # a process that Ctrl-C kills has no exit code, and its shell reports the signal
    assert copy.is_closed or re.search(why, _WARNING_AT_START.sub("", said)), "it has failed without saying why"
    assert copy.code > 0, "it has crashed"
    assert not stage.program.command.startswith("highway") or copy.code in list(Exit), "the help lacks this exit code"


def _check_job(stage):
    for copy in stage.copies:
        if stage.ledger.report and copy.has_succeeded and not copy.is_closed:
            assert re.search(stage.ledger.report, copy.printed()), "it has succeeded without printing its report"
    stage.ledger.check(stage)
    assert not stage.faults, stage.faults[0]


def _check_row(stage):
    """Fail if the program has done something that its row lacks, because the row decides which troubles apply."""
    observed = {
        "mqtt3": stage.relay.versions & {3, 4},
        "mqtt5": 5 in stage.relay.versions,
        "subscribes": stage.relay.seen[TO_BROKER, SUBSCRIBE],
        "publishes": stage.relay.seen[TO_BROKER, PUBLISH],
        "prints": any(copy.printed() for copy in stage.copies),
        "writes": any(stage.work.iterdir()),
        "-o": " -o " in stage.program.command,
    }
    missing = {what for what, has_happened in observed.items() if has_happened} - stage.program.does
    assert not missing, f"the program's row in table.py lacks {missing}"
