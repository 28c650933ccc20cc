"""Record what a release offers and stores: `python -m tests.releases.record TAG`.

It installs a tag or commit of this repository in a temporary folder, writes `tests/releases/VERSION/`, and adds a line to
`commits.txt`. Commit both, and never change the folder. The lists get only the lines that no earlier release has.
PostgreSQL must be installed.

Wait 20 minutes before you test the new folder. The tests continue pending alarms with readings that are dated up to nine
minutes later, and only after a longer outage do these count as buffered readings.
"""

import re
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.harness.broker_process import ROOT
from tests.jetstream.server import NatsServer
from tests.releases import details, operations, partners, sensors, stored
from tests.releases.recorded import COMMITS, COMMITS_FILE, RELEASES, released
from tests.releases.served import served


def output(*command):
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout


def install(commit, folder):
    """Return the command that runs Python with the release, and without this checkout."""
    source, python = folder / "source.tar", folder / "env" / "bin" / "python"
    output("git", "archive", "--prefix", "source/", "--output", source, commit)
    output(sys.executable, "-m", "venv", folder / "env")
    output(python, "-m", "pip", "install", "--quiet", f"{source}[jetstream,notify,postgresql,sparkplug]")
    return [str(python), "-I"]


def pack(target, *folders):
    def clean(entry):
        entry.uid = entry.gid = entry.mtime = 0
        entry.uname = entry.gname = ""
        return None if entry.name.endswith(("/LOCK", "/RESERVE")) else entry

    with tarfile.open(target, "w:xz") as archive:
        for folder in folders:
            archive.add(folder, folder.name, filter=clean)


def write_additions(path, lines):
    """Write the lines that no recorded release has in its list of the same name."""
    additions = set(lines) - released(path.name)
    path.write_text("".join(f"{line}\n" for line in sorted(additions)), encoding="utf-8")


def write_details(directory, program, nats=None):
    site = details.Site(directory, stored.Receivers(directory / "central"), nats)
    site.broker.program = program
    details.write(site)


def stored_in(name):
    """Return what was stored in the temporary folder `name`, after removing that name from the files."""
    for path in *Path(name).glob("*/LAST_RUN"), *Path(name).glob("*/last-good.yaml"):
        path.write_text(path.read_text(encoding="utf-8").replace(name, "/srv/highway"), encoding="utf-8")
    parts = ("data", *partners.STORED, *operations.STORED, *sensors.STORED)
    return [path for part in parts if (path := Path(name) / part).exists()]


def record_data(write, program, target):
    """Let `write` store its data with each engine, and pack the files."""
    target.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as name:
        write(Path(name), program)
        pack(target / "embedded.tar.xz", *stored_in(name))
    nats = NatsServer()
    try:
        with tempfile.TemporaryDirectory() as name:
            write(Path(name), program, nats)
            nats.kill()
            pack(target / "jetstream.tar.xz", nats.directory / "jetstream", *stored_in(name))
    finally:
        nats.end()


def version_of(commit):
    source = output("git", "show", f"{commit}:highway/__init__.py").decode()
    return re.search(r'^__version__ = "(.+)"', source, re.MULTILINE)[1]


def main(tag):
    commit = output("git", "rev-parse", "--short=8", f"{tag}^{{commit}}").decode().strip()
    release = version_of(commit)
    if release in COMMITS:
        sys.exit(f"{tag} has the version {release}, which is already recorded from the commit {COMMITS[release]}")
    with tempfile.TemporaryDirectory() as name:
        folder, target = Path(name), RELEASES / release
        python = install(commit, folder)
        program = [*python, "-m", "highway"]
        for path in (target, folder / "served"):
            path.mkdir(exist_ok=True)
        listing = set(output(*python, RELEASES / "declared.py").decode().splitlines())
        listing |= served(folder / "served", program, lambda *words: output(*program, *words))
        write_additions(target / "listing.txt", listing)
        write_additions(target / "signatures.txt", output(*python, RELEASES / "signatures.py").decode().splitlines())
        record_data(stored.write, program, target)
        record_data(write_details, program, target / "details")
        record_data(partners.write, program, target / "partners")
        record_data(operations.write, program, target / "operations")
        record_data(sensors.write, program, target / "sensors")
    # This comes last, so that a failed run can be repeated.
    with COMMITS_FILE.open("a", encoding="utf-8") as commits:
        commits.write(f"{release} {commit}\n")


if __name__ == "__main__":
    main(sys.argv[1])
