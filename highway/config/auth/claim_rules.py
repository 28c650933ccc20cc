"""Check that each access rule with claims has a source for them: `auth.jwt` or `auth.stored_claims`."""

from collections.abc import Collection

from highway.broker.access.claims import names_in
from highway.broker.access.stored_claims import PREFIX
from highway.config.files.yaml_loader import Document
from highway.config.schema import AclRuleSection, AuthSection

from .claim_values import check_listed


def check_claim_rules(document: Document, section: AuthSection) -> None:
    """Add an error to `document` for each wrong use of claims."""
    if section.stored_claims and (section.password_file is None or section.acl is None):
        why = "needs `auth.password_file`, which may name an empty file, and rules in `auth.acl`"
        document.add(("auth", "stored_claims"), why)
    for number, rule in enumerate(section.acl or ()):
        if rule.claims and not section.has_claims:
            key = ("auth", "acl", number, "claims")
            why = "needs `auth.jwt` or `auth.stored_claims`, because only tokens and stored users have claims"
            document.add(key, why, document.key_mark_of(key))
        elif section.stored_claims and (fault := _stored_claim_fault(rule, section.stored_claims)):
            document.add(("auth", "acl", number), fault)


def _stored_claim_fault(rule: AclRuleSection, listed: Collection[str]) -> str:
    names = [*(rule.claims or ()), *names_in(rule.topic.encode())]
    stored = [name.removeprefix(PREFIX) for name in names if name.startswith(PREFIX)]
    of_tokens = [name for name in names if not name.startswith(PREFIX)]
    if not stored:
        return ""
    if rule.deny:
        return "a deny rule can't use a stored claim, or a user would gain access by losing it; write allow rules"
    if of_tokens:
        return f"no client has both stored claims and the token's claim {of_tokens[0]!r}; use one kind in each rule"
    try:
        check_listed(stored, listed)
    except ValueError as error:
        return str(error)
    return ""
