"""The examples of docs/bridges.md."""

import pytest

from tests.harness.certificates import Authority
from tests.harness.commands import highway
from tests.harness.guides import ROOT, blocks

pytestmark = pytest.mark.slow

GUIDE = (ROOT / "docs" / "bridges.md").read_text("utf-8")
# Access rules need a site with logins, which tests/integration/test_guides.py has.
EXAMPLES = [example for example in blocks(GUIDE, "yaml") if not example.startswith("auth:")]


@pytest.mark.parametrize("example", EXAMPLES, ids=range(len(EXAMPLES)))
def test_each_example_is_a_valid_configuration(tmp_path, example):
    Authority(tmp_path).cafile.rename(tmp_path / "centre.pem")
    for name in ("site7.password", "proxy.password"):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text("secret")
    (tmp_path / "highway.yaml").write_text(example)
    code, _, err = highway("config", "check", tmp_path / "highway.yaml")
    assert code == 0, err
