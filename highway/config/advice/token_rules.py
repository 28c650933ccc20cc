"""Finds access rules that are probably mistaken at a broker with `auth.jwt` or `auth.stored_claims`."""

from collections.abc import Collection

from highway.broker.access.authorisation import CLIENT_ID, USERNAME, AclRule, UserPrefix
from highway.broker.access.claims import PLACEHOLDER, is_fit, names_in
from highway.broker.access.stored_claims import PREFIX
from highway.config.advice.findings import Finding


def token_rule_finding(
    rule: AclRule, prefix: str, listeners: Collection[str], isolating: Collection[str]
) -> Finding | None:
    """Return what is probably wrong with a rule, or None.

    `listeners` accept tokens, whose user names begin with `prefix`. At the `isolating` listeners, `topic_prefix` already
    restricts each account to its own topics.
    """
    if mistake := _syntax_mistake(rule):
        return Finding(mistake, is_void=True)
    # In a deny rule, a placeholder also applies to clients without the claim.
    needs_token = bool(rule.claims or (rule.allow and rule.claim_names))
    if obstacle := _why_not_for_tokens(rule, prefix, listeners):
        text = f"never matches: it needs a token's claims, but {obstacle}"
        # Where no client has a token, a denial is a precaution, and misses nobody.
        meets_tokens = any(rule.listener in (None, name) for name in listeners)
        return Finding(text, is_void=meets_tokens) if needs_token else None
    has_names = USERNAME in rule.topic_filter or CLIENT_ID in rule.topic_filter
    is_isolated = all(name in isolating for name in listeners if rule.listener in (None, name))
    if rule.allow and not (rule.user or rule.claim_names or has_names or is_isolated):
        return Finding(
            "applies to every account at the provider of `auth.jwt`; restrict it with `user`, `claims` or a "
            f'placeholder, or write `user: ["{prefix}*"]` if it is meant for all of them'
        )
    return None


def uses_stored_claims(rule: AclRule) -> bool:
    """Return whether a rule names a claim as `stored.NAME`."""
    return any(name.startswith(PREFIX) for name in rule.claim_names)


def stored_rule_finding(rule: AclRule) -> Finding | None:
    """Return what is probably wrong with a rule whose claims, if it has any, can't come from a token; or None."""
    if mistake := _syntax_mistake(rule):
        return Finding(mistake, is_void=True)
    if rule.claim_names and not uses_stored_claims(rule):
        what = f"nobody has the claim `{rule.claim_names[0]}` without `auth.jwt`"
        # In a deny rule, a placeholder also applies to clients without the claim.
        return Finding(f"{what}; allow rules name a stored user's claim `{PREFIX}NAME`", is_void=bool(rule.claims))
    if rule.claim_names and rule.anonymous:
        text = "never matches: anonymous clients have no stored claims; remove `anonymous: true`"
        return Finding(text, is_void=True)
    for name, value in rule.claims:
        if not is_fit(value):
            text = f"never matches: a value of `{name}` is an integer, or a text without / + # % or a leading $"
            return Finding(text, is_void=True)
    return None


def _syntax_mistake(rule: AclRule) -> str:
    if mistake := _malformed_placeholder(rule.topic_filter):
        return mistake
    if any(isinstance(name, str) and "%{" in name for name in (rule.user, rule.client)):
        return "a claim is replaced only in `topic`, so `user` or `client` matches only this very text"
    for name, value in rule.claims:
        if value == "*":
            return f"'*' is not a pattern, and matches only a claim `{name}` with this very value"
    return ""


def _malformed_placeholder(topic_filter: bytes) -> str:
    text = topic_filter.decode()
    if b"%{" in PLACEHOLDER.sub(b"-", topic_filter):
        return f"a '%{{' in {text!r} is not replaced, and matches only itself; write a claim as %{{customer}}"
    for name in names_in(topic_filter):
        if name != name.strip():
            return f"the space in {text!r} is part of the claim's name; write %{{{name.strip()}}}"
    return ""


def _why_not_for_tokens(rule: AclRule, prefix: str, listeners: Collection[str]) -> str:
    """Return why a rule applies to no client with a token, or "" if it may."""
    if rule.anonymous:
        return "anonymous clients have no token; remove `anonymous: true`"
    if rule.listener is not None and rule.listener not in listeners:
        return f"listener {rule.listener} accepts no tokens"
    if not listeners:
        return "no listener accepts tokens"
    if isinstance(rule.user, UserPrefix):
        has_prefix = rule.user.start.startswith(prefix) or prefix.startswith(rule.user.start)
    else:
        has_prefix = rule.user is None or rule.user.startswith(prefix)
    return "" if has_prefix else f"the user name of a token begins with {prefix!r}"
