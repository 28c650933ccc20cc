"""Record what a release offers and stores: `python -m tests.releases.record TAG`.

It installs a tag or commit of this repository in a temporary folder, writes `tests/releases/VERSION/`, replaces
`listing.txt`, and adds a line to `commits.txt`. Commit all three, and never change the folder. PostgreSQL must be installed.

Wait 20 minutes before you test the new folder. The tests continue pending alarms with readings that are dated up to nine
minutes later, and only after a longer outage do these count as buffered readings.
"""

import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.harness.broker_process import ROOT
from tests.jetstream.server import NatsServer
from tests.releases import details, operations, partners, sensors, stored
from tests.releases.recorded import COMMITS, COMMITS_FILE, LISTING, RELEASES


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


def write_listing(commit, folder):
    """Replace the listing by that of the release, which its own `listing.py` prints."""
    archive, source = folder / "source.zip", folder / "source"
    output("git", "archive", "--output", archive, commit)
    shutil.unpack_archive(archive, source)
    command = [sys.executable, "-m", "tests.releases.listing"]
    lines = subprocess.run(command, cwd=source, check=True, stdout=subprocess.PIPE, text=True).stdout
    LISTING.write_text(f"# What release {version_of(commit)} documents. record.py writes this file.\n{lines}", "utf-8")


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
        program = [*install(commit, folder), "-m", "highway"]
        write_listing(commit, folder)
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
