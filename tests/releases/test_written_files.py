"""Configuration files that Highway itself has written count as stored data: they still start a broker."""

import subprocess

import pytest

from highway import __version__
from highway.config.last_run import LAST_GOOD
from tests.harness.broker_process import PROGRAM, SMALL_FILES, BrokerProcess
from tests.harness.http import request
from tests.releases.programs import LAST_RELEASE

# The newest release that wrote `replay_topics` and `limits.max_half_open_per_address`.
WITH_REMOVED_KEYS = "0.17.0"


def version_serving(broker, program, config):
    """Start and stop a broker; return the version that it reports."""
    broker.program, broker.config = program, config
    with broker:
        return request(broker.data / "admin.sock", "/api/v1/openapi.json").json()["info"]["version"]


@pytest.mark.parametrize("release", [WITH_REMOVED_KEYS, LAST_RELEASE])
@pytest.mark.parametrize("options", [[], ["--network", "localhost"]], ids=["local", "network"])
def test_the_files_of_config_init_and_the_last_good_configuration_start_a_broker(tmp_path, released, release, options):
    earlier, site = released(release), tmp_path / "site"
    site.mkdir()
    subprocess.run([*earlier, "config", "init", *options], cwd=site, check=True, capture_output=True)
    broker = BrokerProcess(tmp_path)
    # Variables replace the fixed ports, so that the files stay as they were written.
    overrides = {"DATA_DIR": str(broker.data), "LISTENERS__LOCAL__PORT": str(broker.port), "HTTP__PORT": "0"}
    overrides |= {f"STORAGE__{key.upper()}": value for key, value in SMALL_FILES.items()}
    if options:
        overrides |= {"LISTENERS__SECURE__BIND": "127.0.0.1", "LISTENERS__SECURE__PORT": "0"}
    broker.environment = {f"HIGHWAY__{name}": value for name, value in overrides.items()}

    assert version_serving(broker, earlier, site / "highway.yaml") == release
    last_good = broker.data / LAST_GOOD
    assert ("max_half_open_per_address" in last_good.read_text()) == (release == WITH_REMOVED_KEYS)
    assert version_serving(broker, PROGRAM, last_good) == __version__
    assert version_serving(broker, PROGRAM, site / "highway.yaml") == __version__
