"""The pinned libraries of the Debian package and the image. `make packages` compares the built ones with them."""

import re
import tomllib

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.harness.broker_process import ROOT
from tests.harness.constraints import pins, unpinned

SYSTEMS = [
    {
        "sys_platform": "linux",
        "platform_machine": cpu,
    }
    for cpu in ("x86_64", "aarch64", "armv7l")
]


def for_system(requirements, system):
    return [one for one in requirements if one.marker is None or one.marker.evaluate(system)]


def unsatisfied(texts):
    """Return the names of the requirements that lack a fitting pin on some system."""
    requirements = list(map(Requirement, texts))
    all_pins = pins()
    names = set()
    for system in SYSTEMS:
        versions = {pin.name: str(pin.specifier).removeprefix("==") for pin in for_system(all_pins, system)}
        for requirement in for_system(requirements, system):
            version = versions.get(canonicalize_name(requirement.name))
            if version is None or version not in requirement.specifier:
                names.add(requirement.name)
    return names


def test_the_pins_satisfy_pyproject_on_every_system():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = project["optional-dependencies"]
    optional = [text for extra in extras.keys() - {"test", "test-short"} for text in extras[extra]]
    assert unsatisfied(project["dependencies"] + optional) == set(), "run `make constraints`"


def test_another_version_or_a_new_library_is_noticed():
    assert unsatisfied(["click<1", "PyYAML", "new; platform_machine == 'armv7l'"]) == {"click", "new"}
    assert unpinned(["lib/click-0.1.dist-info", "lib/new-1.0.dist-info"]) == {"click", "new"}


def test_a_pin_has_one_version_and_no_url():
    assert [pin for pin in pins() if not re.fullmatch(r"[a-z0-9-]+==[\w.]+(; [^/]+)?", str(pin))] == []
