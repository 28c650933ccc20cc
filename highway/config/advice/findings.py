"""Decides whether a finding about an access rule is a warning or an error.

A mistaken allow rule locks somebody out, who will complain. A mistaken deny rule leaves topics open, and nobody
notices. A deny rule that misses what it names is therefore an error, unless it has `as_written: true`.
"""

from typing import NamedTuple

from highway.config.files.yaml_loader import Document
from highway.config.problems import KeyPath
from highway.config.schema import AclRuleSection


class Finding(NamedTuple):
    """What is probably wrong with an access rule, and what to do."""

    text: str
    is_void: bool = False  # whether the rule misses clients or topics that it names


def report_finding(document: Document, path: KeyPath, rule: AclRuleSection, finding: Finding) -> None:
    """Add a finding about `rule` to the errors or warnings of `document`. `path` is the rule, or one of its keys."""
    if finding.is_void and rule.deny and not rule.as_written:
        document.add(path, f"{finding.text}; to keep this deny rule as it is, add `as_written: true` to it")
    else:
        document.warn(path, finding.text)
