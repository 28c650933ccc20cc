"""The guides state their rules, and don't send a user into the READMEs of the source."""

import re

import pytest

from tests.harness.guides import ROOT, prose

DOCS = ROOT / "docs"
GUIDES = sorted(page.name for page in DOCS.glob("*.md") if page.name != "architecture.md")


def links_into_the_source(text):
    """Return the targets of a guide's inline and reference links that are in highway/."""
    targets = re.findall(r"(?m)(?:\]\(|^\[[^]]+\]: *)([^)\s#]+)", text)
    return [target for target in targets if (DOCS / target).resolve().is_relative_to((ROOT / "highway").resolve())]


@pytest.mark.parametrize("name", GUIDES)
def test_a_guide_has_no_link_into_the_source(name):
    assert links_into_the_source(prose(DOCS / name)) == [], "state the rule in the guide, or drop the link"


def test_links_into_the_source_are_found():
    text = "[a](../highway/broker/README.md#edge-cases), [b](../config/highway.yaml), [c](#limits)\n[d]: ../highway"
    assert links_into_the_source(text) == ["../highway/broker/README.md", "../highway"]
