"""Each rule for compiled modules is still needed with the pinned mypyc, and what it allows still works."""

import json
import re
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

from highway import speedups
from highway.speedups.compiler import has_mypyc, missing_tool, mypyc_requirement
from tests.speedups.probes import PROBED_WITH, PROBES, SUPPORT
from tests.speedups.rules import RULES

RUNNER = Path(__file__).with_name("probe_runner.py")
CASES = [(name, expression) for name, probe in PROBES.items() for expression in probe.faults | probe.allowed]


def test_the_probes_were_run_with_the_pinned_mypyc():
    assert mypyc_requirement() == PROBED_WITH, "run all of test_probes.py, and then update PROBED_WITH in probes.py"


def test_every_rule_has_a_probe():
    section = (speedups.FOLDER / "README.md").read_text("utf-8").partition("## Rules")[2].partition("\n## ")[0]
    _heading, *rows = re.findall(r"^\| .* \| (.*) \|$", section, re.MULTILINE)
    names_by_row = [re.findall(r"`(\w+)`", row) for row in rows]
    assert all(names_by_row)
    assert {*names for names in names_by_row} == {name for name, probe in PROBES.items() if probe.faults}
    assert {rule.__name__ for rule in RULES} == {name for name in PROBES if name.startswith("no_")}


def run_python(folder, *arguments, stdin=""):
    command = [sys.executable, "-P", *arguments]
    done = subprocess.run(command, cwd=folder, input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def build(folder):
    """Write the modules of all probes, and return the library that has their compiled parts."""
    (folder / "support.py").write_text(dedent(SUPPORT))
    for name, probe in PROBES.items():
        compiled, _, interpreted = dedent(probe.text).partition("# interpreted")
        (folder / f"compiled_{name}.py").write_text(compiled)
        (folder / f"{name}.py").write_text(f"from compiled_{name} import *\n{interpreted}")
    translation = speedups.FOLDER / "translation.py"
    run_python(folder, translation, "translate", *(f"compiled_{name}.py" for name in PROBES))
    run_python(folder, translation, "compile", "1")
    (library,) = folder.glob("built/*.so")
    return library


def outcomes(folder, *library):
    return run_python(folder, RUNNER, *library, stdin=json.dumps(CASES)).splitlines()


def complaints(name, found):
    """Yield what to do about a rule. `found` has the interpreted and the compiled outcome of each case."""
    probe = PROBES[name]
    repaired = {
        expression for expression, (right, _) in probe.faults.items() if found[name, expression] == (right,) * 2
    }
    if repaired == probe.faults.keys():
        yield f"{name} is no longer needed: delete it from highway/speedups/README.md, probes.py and rules.py"
    expected = probe.faults | {expression: (right, right) for expression, right in probe.allowed.items()}
    for expression, pair in expected.items():
        if expression in repaired:
            yield f"{name}: `{expression}` now works; take it out of the rule and its probe"
        elif found[name, expression] != pair:
            yield f"{name}: `{expression}` gives {found[name, expression]} interpreted and compiled, not {pair}"


@pytest.mark.slow
@pytest.mark.weekly
@pytest.mark.skipif(bool(missing_tool()) or not has_mypyc(), reason="no mypyc")
def test_mypyc_still_needs_every_rule(tmp_path):
    """This is one test, because each worker that got a case would compile all probes."""
    library = build(tmp_path)
    pairs = zip(outcomes(tmp_path), outcomes(tmp_path, library), strict=True)
    found = dict(zip(CASES, pairs, strict=True))
    if lines := [line for name in PROBES for line in complaints(name, found)]:
        pytest.fail("\n".join(lines), pytrace=False)
