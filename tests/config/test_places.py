"""Errors name the file to correct, in a source tree and in a working directory that was deleted."""

from pathlib import Path

import pytest

from highway.config import sources
from highway.config.files.file_states import noting_files
from highway.config.sources import Source
from highway.errors import ConfigError


@pytest.fixture
def topics_file(tmp_path):
    (tmp_path / "topics.yaml").write_text("- {topic: a, retention: soon}\n")
    return tmp_path / "topics.yaml"


def test_the_topics_of_a_source_tree_are_named_and_watched(topics_file, monkeypatch):
    monkeypatch.setattr(sources, "_PACKAGED", topics_file.parent / "shipped")
    monkeypatch.setattr(sources, "_SOURCE_TREE", topics_file.parent)
    with noting_files() as named, pytest.raises(ConfigError) as caught:
        Source(environ={}).load()
    assert caught.value.problems[0].startswith(f"{topics_file}:1:")
    assert topics_file in named


def test_the_topics_of_an_installed_package_are_not_named(topics_file, monkeypatch):
    monkeypatch.setattr(sources, "_PACKAGED", topics_file.parent)
    with pytest.raises(ConfigError, match="built-in topics:1:"):
        Source(environ={}).load()


@pytest.fixture
def deleted_folder(tmp_path, monkeypatch):
    (tmp_path / "c.yaml").write_text("{}")
    (tmp_path / "release").mkdir()
    monkeypatch.chdir(tmp_path / "release")
    (tmp_path / "release").rmdir()


@pytest.mark.usefixtures("deleted_folder")
@pytest.mark.parametrize("name", ["c.yaml", "../c.yaml"])
def test_a_relative_file_in_a_deleted_folder_is_an_error_of_the_configuration(name):
    with pytest.raises(ConfigError, match=name):
        Source(Path(name), environ={}).load()


@pytest.mark.usefixtures("deleted_folder")
def test_only_relative_paths_need_the_working_directory(tmp_path):
    Source(tmp_path / "c.yaml", environ={}).load()
    with pytest.raises(ConfigError, match="the working directory was deleted"):
        Source(tmp_path / "c.yaml", data_dir=Path("../data"), environ={}).load()
