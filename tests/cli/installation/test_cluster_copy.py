"""After a bad edit, commands must not take a node's old data directory for its cluster."""

import click
import pytest

from highway.cli.installation.cluster_copy import settings_of
from highway.config.last_run import LAST_GOOD
from highway.errors import ConfigError

CLUSTER = "storage: {engine: jetstream}"
SINGLE = "storage: {engine: embedded}"


@pytest.fixture
def settings_with(tmp_path):
    def settings_with(main, *drop_ins):
        (tmp_path / "c.yaml").write_text(f"logging: {{level: '${{ONLY_THE_SERVICE_HAS_IT}}'}}\n{main}")
        (tmp_path / "conf.d").mkdir()
        for number, text in enumerate(drop_ins):
            (tmp_path / "conf.d" / f"{number}.yaml").write_text(text)
        with click.Context(click.Command("backup")) as context:
            context.params = {"config_file": tmp_path / "c.yaml", "data_dir": None}
            return settings_of(tmp_path)

    return settings_with


@pytest.mark.parametrize(
    "files",
    [
        [CLUSTER],
        ["", CLUSTER],
        [SINGLE, CLUSTER],
        ["storage: {engine: JetStream}"],
        ["", "storage: {engine: '${UNSET_ENGINE:-jetstream}'}"],
        ["storage: {engine: JetStream"],
    ],
)
def test_the_invalid_configuration_of_a_node_is_an_error(settings_with, files):
    with pytest.raises(ConfigError):
        settings_with(*files)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-32"])
def test_a_node_is_recognised_in_a_file_that_is_not_utf_8(encoding, tmp_path):
    (tmp_path / "c.yaml").write_text("storage: {engine: jetstream", encoding)
    with click.Context(click.Command("backup")) as context:
        context.params = {"config_file": tmp_path / "c.yaml", "data_dir": None}
        with pytest.raises(ConfigError):
            settings_of(tmp_path)


@pytest.mark.parametrize("files", [[""], [f"# {CLUSTER}"], ["", CLUSTER, SINGLE], [CLUSTER, SINGLE]])
def test_a_single_broker_needs_no_valid_configuration(settings_with, files, tmp_path):
    (tmp_path / LAST_GOOD).write_text(CLUSTER)  # with -c and the old file, the manual reaches the old directory
    assert settings_with(*files) is None
