"""The declarations of the kinds of sinks name things that exist."""

from inspect import iscoroutinefunction
from pkgutil import resolve_name

import pytest

from highway.config.forwarders.sink_kinds import TargetSection
from highway.config.forwarders.sink_urls import KINDS_WITH_URL
from highway.config.forwarders.sinks import KINDS, SinkSection
from highway.foundations.extras import REQUIREMENTS
from highway.sinks.sink import Sink
from highway.sinks.target import MarkedTarget, Target

SECTIONS = {key: section for key, section in SinkSection.subsections().items() if issubclass(section, TargetSection)}


def test_every_target_section_is_declared_and_hides_the_secrets_of_its_url():
    assert SECTIONS.keys() == KINDS.keys()
    assert {key for key, section in SECTIONS.items() if "url" in section.model_fields} == KINDS_WITH_URL


@pytest.mark.parametrize("key", KINDS)
def test_a_declaration_names_existing_code_keys_and_extra(key):
    kind = KINDS[key]
    assert issubclass(resolve_name(f"highway.sinks.{kind.writer}"), Sink | Target | MarkedTarget)
    assert kind.trial is None or iscoroutinefunction(resolve_name(f"highway.sinks.{kind.trial}"))
    assert kind.library is None or key in REQUIREMENTS
    assert set(kind.unused_keys) <= SinkSection.model_fields.keys()
