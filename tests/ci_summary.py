"""Print the slowest, skipped and failed tests of `.ci/run`, from a folder with pytest's JUnit report of each step."""

import re
import sys
import xml.etree.ElementTree as ET
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

SLOWEST = 30
MISSING_PROGRAM = re.compile(r"not installed|is missing|could not import")


def summary(folder: Path) -> Iterator[str]:
    tests = [test for report in sorted(folder.glob("*.xml")) for test in ET.parse(report).iter("testcase")]
    if not tests:
        return

    yield "The slowest tests, including their fixtures:"
    tests.sort(key=lambda test: float(test.get("time")), reverse=True)
    for test in tests[:SLOWEST]:
        yield f"{float(test.get('time')):7.1f} s  {test.get('classname')}::{test.get('name'):.120}"

    skips = [skip for test in tests for skip in test.iter("skipped") if skip.get("type") != "pytest.xfail"]
    reasons = Counter(skip.get("message") for skip in skips)
    missing = Counter({reason: count for reason, count in reasons.items() if MISSING_PROGRAM.search(reason)})
    for cause, counts in ("a missing program", missing), ("other reasons", reasons - missing):
        yield f"Tests skipped for {cause}: {counts.total()}"
        for reason, count in counts.most_common():
            yield f"{count:7}  {reason}"

    # They come last, so that the end of a shortened log has each cause.
    for test in tests:
        for failure in (*test.iter("failure"), *test.iter("error")):
            yield f"Failed after {float(test.get('time')):.1f} s: {test.get('classname')}::{test.get('name'):.120}"
            yield f"    {' '.join(failure.get('message', '').split()):.400}"


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for line in summary(Path(sys.argv[1])))
