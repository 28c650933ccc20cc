"""The configurations of the guides, added to the shipped files, get no warning of a likely mistake."""

import re
from textwrap import dedent, indent

import pytest

from highway.config.advice.likely_mistakes import check_likely_mistakes
from highway.config.schema import ConfigFile
from highway.config.sources import Source, _read_all, shipped_text
from tests.harness.broker_process import ROOT

BLOCKS = {
    page.stem: list(map(dedent, blocks))
    for page in sorted((ROOT / "docs").glob("*.md"))
    # Except the files of Compose and Kubernetes.
    if (blocks := re.findall(r"(?s)```yaml\n(?!services:|apiVersion:)(.*?)```", page.read_text("utf-8")))
}


def likely_mistakes(path):
    """Unlike `Source.load`, this doesn't need the certificates and plugins that a configuration names."""
    document = _read_all(Source(path, environ={}))
    check_likely_mistakes(document, ConfigFile.model_validate(document.tree, context=document.folder))
    return list(map(str, document.problems + document.warnings))


def with_parent_keys(block):
    """Return a drop-in file for a block that may show only a bridge's topics or proxy, access rules or topic entries."""
    if "from:" in block and "bridges:" not in block and "corrections:" not in block:
        parents = "bridges:\n  up:\n    addresses: [centre.example:1883]\n    topics:\n"
        return parents + indent(block.removeprefix("topics:\n"), "    ")
    if block.startswith("proxy:"):
        return "bridges:\n  up:\n" + indent(block, "    ")
    if re.search(r"(?m)^- ", block):
        return ("auth:\n  acl:\n" if "allow:" in block else "topics:\n") + indent(block, "  ")
    return block


def write_site(folder, blocks):
    for name in "highway.yaml", "topics.yaml":
        (folder / name).write_text(shipped_text(name), "utf-8")
    (folder / "conf.d").mkdir(exist_ok=True)
    for number, block in enumerate(blocks):
        place = "zz-other" if "log: other" in block else f"{number:02}"  # a guide puts this entry last
        (folder / "conf.d" / f"{place}.yaml").write_text(with_parent_keys(block), "utf-8")
        for name in re.findall(r"\{file: ([\w.-]+)\}", block):
            (folder / name).touch(0o600)
            (folder / name).write_text(name * 4)
    return folder / "highway.yaml"


@pytest.mark.slow
@pytest.mark.parametrize("page", BLOCKS)
def test_no_step_of_a_guide_gets_a_warning(page, tmp_path):
    for steps in range(1, len(BLOCKS[page]) + 1):
        assert likely_mistakes(write_site(tmp_path, BLOCKS[page][:steps])) == []


def test_the_shipped_gateway_gets_no_warning():
    assert likely_mistakes(ROOT / "config" / "gateway.yaml") == []


@pytest.mark.parametrize("block", ["- topic: cold/*\n", "auth: {acl: [{deny: publish, topic: cold/*}]}\n"])
def test_a_mistake_in_a_guide_would_be_found(tmp_path, block):
    (warning,) = likely_mistakes(write_site(tmp_path, [block]))
    assert "not a wildcard" in warning
