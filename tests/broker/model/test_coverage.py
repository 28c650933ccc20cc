"""Each configuration key, `$` topic and user property has a row under "What is covered" in README.md."""

import ast
import re
from collections import Counter
from importlib import import_module
from pathlib import Path

import pytest

from highway.broker import special_topics
from highway.broker.extensions.replay_requests import _OPTION_NAMES
from highway.broker.publishing.requests import _NUMBERING
from highway.config import schema
from tests.broker.model import rules
from tests.broker.model.site import rules as site_rules
from tests.broker.model.site.configuration import HARD_LIMITS

MODEL = Path(__file__).parent
ROOT = MODEL.parents[2]
SECTIONS = {
    "auth": schema.AuthSection,
    "groups": schema.GroupSection,
    "limits": schema.LimitsSection,
    "listeners": schema.ListenerSection,
    "storage": schema.StorageSection,
    "topics": schema.TopicSection,  # `defaults` has some of the same keys
}


def configuration_keys():
    keys = {f"{name}.{key}" for name, section in SECTIONS.items() for key in section.model_fields}
    return keys | set(schema.ConfigFile.model_fields) - {*SECTIONS, "defaults"}


def dollar_topics():
    values = [value for name, value in vars(special_topics).items() if name.isupper()]
    topics = [one for value in values for one in (value if isinstance(value, tuple) else [value])]
    return {topic.decode().rstrip("/") for topic in topics}


def user_properties():
    """Return those of the manual, the options of a replay, and each one that the broker's code names in a call."""
    manual = (ROOT / "docs/special-topics.md").read_text(encoding="utf-8")
    rows = re.findall(r"(?m)^\| [A-Z]+ \| (`.*?) \|", manual)
    names = {*_OPTION_NAMES, *quoted(" ".join(rows)), *re.findall(r"`(highway-[a-z-]+)`", manual)}
    names.update(_NUMBERING)
    for path in (ROOT / "highway/broker").rglob("*.py"):
        if "user_property(" in (source := path.read_text(encoding="utf-8")):
            constants = vars(import_module(".".join(path.relative_to(ROOT).with_suffix("").parts)))
            calls = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call))
            firsts = (call.args[0] for call in calls if ast.unparse(call.func).endswith("user_property"))
            names.update(
                one.value if isinstance(one, ast.Constant) else constants.get(ast.unparse(one)) for one in firsts
            )
    return {f"{name}:" for name in names if name}


def quoted(text):
    return re.findall(r"`([^`]+)`", text)


def table(heading):
    """Return the rows of one table as (names, the text of the second column)."""
    section = (MODEL / "README.md").read_text(encoding="utf-8").split(f"\n### {heading}\n")[1].split("\n#")[0]
    return [(quoted(names), text) for names, text in re.findall(r"(?m)^\| (`.*?) \| (.*) \|$", section)]


STEPS, TESTS, REASONS = map(table, ("By the model", "By other tests", "No effect on delivery"))


def test_each_key_topic_and_property_has_exactly_one_row():
    listed = Counter(name for names, _ in (*STEPS, *TESTS, *REASONS) for name in names)
    existing = configuration_keys() | dollar_topics() | user_properties()
    assert sorted(existing - listed.keys()) == [], "give each a step in the model, and a row in its README.md"
    assert sorted(listed.keys() - existing) == [], "remove these from the model's README.md"
    assert [name for name, count in listed.items() if count > 1] == []


@pytest.mark.slow
@pytest.mark.parametrize("module", [rules, site_rules], ids=["Simulation", "Site"])
def test_the_rules_use_each_step_and_setting_that_a_row_names(module):
    tree = ast.parse(Path(module.__file__).read_text(encoding="utf-8"))
    used = {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)} | HARD_LIMITS.keys()
    kind = "Site" if module is site_rules else "Simulation"
    cells = [cell for _, text in STEPS for cell in text.split("; ")]
    assert all(re.match(r"(Simulation|Site): `", cell) for cell in cells)
    assert {name for cell in cells if cell.startswith(kind) for name in quoted(cell)} - used == set()


@pytest.mark.slow
def test_each_test_that_a_row_names_exists():
    for names, text in TESTS:
        assert quoted(text), f"the row of {names} names no test"
        for test in quoted(text):
            path, _, function = test.partition("::")
            source = (ROOT / "tests" / path).read_text(encoding="utf-8")
            assert f"def {function}(" in source if function else "def test_" in source, test
