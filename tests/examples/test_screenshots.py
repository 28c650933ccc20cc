from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "examples" / "screenshots"


@pytest.mark.parametrize("name", ["idle", "load", "catching-up", "attention", "sensors"])
def test_each_screenshot_exists_and_is_small(name: str) -> None:
    data = (FOLDER / f"{name}.png").read_bytes()
    assert data.startswith(b"\x89PNG")
    assert len(data) < 300_000


@pytest.mark.parametrize("name", ["sensors", "load"])
def test_the_readme_shows_a_screenshot(name: str) -> None:
    assert f"](examples/screenshots/{name}.png)" in (ROOT / "README.md").read_text(encoding="utf-8")
