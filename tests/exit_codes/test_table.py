"""The table covers every command and example, and each exclusion is a documented limit."""

import pytest

from tests.cli.command_tree import COMMANDS, LEAVES
from tests.exit_codes.rule import troubles_of
from tests.exit_codes.table import EXAMPLES, EXCLUDED, PROGRAMS, SAMPLE, WITHOUT_MESSAGES
from tests.harness.broker_process import ROOT

EXEMPT = [name.strip() for names in WITHOUT_MESSAGES.values() for name in names.split(",")]


def has_row(words):
    return any(tuple(program.command.split()[: len(words)]) == words for program in PROGRAMS.values())


def test_every_command_and_example_has_either_a_row_or_a_reason_for_having_none():
    commands = [" ".join(words[1:]) for words in LEAVES if not has_row(words)]
    files = [path.relative_to(ROOT / "examples") for path in (ROOT / "examples").rglob("*")]
    programs = [path for path in files if path.suffix in (".py", ".js", ".mjs", ".sh")]
    examples = [str(path) for path in programs if "node_modules" not in path.parts and str(path) not in EXAMPLES]
    assert sorted(commands + examples) == sorted(EXEMPT)


@pytest.mark.parametrize("limit", EXCLUDED, ids=lambda limit: f"{limit.programs[0]}, {limit.troubles[0]}")
def test_an_exclusion_quotes_the_help_or_the_manual(limit):
    is_help = limit.source.startswith("highway ")
    text = COMMANDS[tuple(limit.source.split())].help if is_help else (ROOT / limit.source).read_text("utf-8")
    assert limit.sentence in " ".join(text.split())


def test_the_exclusions_and_the_sample_name_real_combinations():
    excluded = [(name, trouble) for limit in EXCLUDED for name in limit.programs for trouble in limit.troubles]
    assert [(name, trouble) for name, trouble in [*excluded, *SAMPLE] if trouble not in troubles_of(name)] == []
