"""Translates logins and permissions: password files, ACL files and dynamic security.

mosquitto consults its plugins in order, and then `password_file` and `acl_file`. A password or ACL file decides for
every client, so later sources are never consulted. Dynamic security leaves unknown clients to the next source.
"""

import re
from dataclasses import dataclass, field
from functools import partial

from highway.config.auth.mosquitto_acl import Rule, convert_acl
from highway.config.auth.passwords import hash_fault, user_name_fault
from highway.config.files.text_files import TextFileError, decode_text, numbered_lines
from highway.foundations.matching import DOLLAR_TOPICS
from highway.importing.mosquitto.draft import Commented, Draft, unique_name
from highway.importing.mosquitto.dynamic_security import DynamicSecurity, read_dynamic_security
from highway.importing.mosquitto.lines import Line
from highway.importing.mosquitto.plugins import Plugin, PluginKind
from highway.importing.mosquitto.roles import RoleRules

_MAX_PASSWORD_BYTES = 64 * 1024 * 1024
_MAX_ACL_BYTES = 16 * 1024 * 1024
_MAX_JSON_BYTES = 64 * 1024 * 1024
_NAME_IN_LEVEL = re.compile(r"[^/]%[cu]|%[cu][^/]")

# These rules allow what mosquitto allows without an ACL file. Omitting the rules would also allow replays.
_OPEN_RULES: list[Rule] = [
    {"allow": ["publish", "subscribe"], "topic": topic} for topic in ("#", DOLLAR_TOPICS.decode())
]
_NO_CONTROL = (
    "its users and roles are now a password file and rules, which `$CONTROL` can't change; see `highway users`"
)
_ROLE_DIFFERENCES = (
    "a client may unsubscribe from everything, and join any `$share` group on the topics that it may subscribe to",
    "as in mosquitto 2.1, %c and %u stand for names; for 2.0 they were ordinary characters",
    "as in mosquitto 2.1, a subscribePattern that begins with a wildcard neither allows nor denies `$` topics; 2.0 did",
    (
        "rules are about topics: a filter is also granted if it lies within an allowed subscribeLiteral, and may be refused if "
        "the client may receive none of its topics"
    ),
)


@dataclass(slots=True)
class MosquittoAccess:
    """The users and access rules that apply to one or more listeners."""

    password_file: Commented | None = None
    users: frozenset[str] = frozenset()
    rules: list[Rule] = field(default_factory=lambda: _OPEN_RULES)
    rules_line: Line | None = None  # the mosquitto.conf line that names the source file of `rules`
    checks_subscriptions: bool = False  # False if mosquitto checked only delivered messages, and not SUBSCRIBE
    needs_wide_subscriptions: bool = False


def translate_access(draft: Draft, chain: list[Plugin], *, with_anonymous: bool) -> MosquittoAccess:
    """Return the users and rules that `chain` defines.

    `chain` lists the plugins and files in the order in which mosquitto consults them.
    """
    report = draft.conf.report
    logins = _asked(draft, chain, PluginKind.PASSWORD_FILE)
    permissions = _asked(draft, chain, PluginKind.ACL_FILE)
    roles = next((plugin for plugin in logins + permissions if plugin.kind is PluginKind.DYNAMIC_SECURITY), None)
    security = DynamicSecurity() if roles is None else _read_roles(draft, roles)
    if roles is not None:
        report.ask(roles.file, _NO_CONTROL)
    access = MosquittoAccess()
    if logins:
        access.password_file, access.users = _passwords(draft, logins, security)
    for later in permissions[1:]:
        report.error(later.file, f"can't be combined with {permissions[0].line}; keep the rules in one of the two")
    if permissions and permissions[0] is not roles:
        access.rules, access.rules_line = _convert(draft, permissions[0], access.users), permissions[0].file
    elif roles is not None and security.defaults:
        note = partial(report.note, roles.file)
        try:
            converted = RoleRules(security, note, with_anonymous=with_anonymous)
        except ValueError as error:
            report.error(roles.file, str(error))
            return access
        access.rules, access.rules_line = converted.rules, roles.file
        access.checks_subscriptions, access.needs_wide_subscriptions = True, converted.needs_wide_subscriptions
        for difference in _ROLE_DIFFERENCES:
            note(difference)
    return access


def _asked(draft: Draft, chain: list[Plugin], last: PluginKind) -> list[Plugin]:
    """Return the sources that mosquitto consults: the first file of kind `last`, and any dynamic security before it."""
    found: list[Plugin] = []
    for plugin in chain:
        if plugin.kind not in (last, PluginKind.DYNAMIC_SECURITY) or plugin in found:
            continue
        if found and found[-1].kind is last:
            what = "passwords" if last is PluginKind.PASSWORD_FILE else "rules"
            draft.conf.report.note(plugin.file, f"its {what} are left out where {found[-1].line} decides first")
        elif found and plugin.kind is PluginKind.DYNAMIC_SECURITY:
            draft.conf.report.error(plugin.line, f"is loaded twice; the first is {found[0].line}")
        else:
            found.append(plugin)
    return found


def _read_roles(draft: Draft, plugin: Plugin) -> DynamicSecurity:
    report, path = draft.conf.report, draft.conf.resolve(plugin.file.value)
    errors = len(report.errors)
    data = draft.read(plugin.file, _MAX_JSON_BYTES)
    try:
        if len(report.errors) == errors:
            return read_dynamic_security(decode_text(data, str(path)))
    except TextFileError as error:
        report.error(plugin.file, str(error))
    except ValueError as error:
        report.error(path, str(error))
    return DynamicSecurity()


def _passwords(draft: Draft, logins: list[Plugin], security: DynamicSecurity) -> tuple[Commented, frozenset[str]]:
    """Add a password file to the draft, and return its name and its user names. An identical earlier copy is reused."""
    last = logins[-1]
    original = str(draft.conf.resolve(last.file.value))
    content = draft.read(last.file, _MAX_PASSWORD_BYTES) if last.kind is PluginKind.PASSWORD_FILE else b""
    lines = [text for _, text in numbered_lines(decode_text(content, original, errors="replace"))]
    if logins[0].kind is PluginKind.DYNAMIC_SECURITY:
        # Dynamic security overrides users of the same name. Blank their lines instead of removing them, so that error
        # messages keep the original line numbers.
        lines = ["" if text.partition(":")[0].strip() in security.users else text for text in lines]
        lines += _password_lines(draft, logins[0].file, security)
        content = "".join(f"{text}\n" for text in lines).encode()
    name = next(
        (name for name, path in draft.originals.items() if (path, draft.files[name]) == (original, content)), None
    )
    if name is None:
        name = unique_name("passwd", draft.files)
        draft.files[name], draft.originals[name] = content, original
    if last.kind is PluginKind.PASSWORD_FILE:
        what = f"the passwords are copied to `{name}` beside highway.yaml, so changes to {original} have no effect"
        draft.conf.report.ask(last.file, f"{what}; use `highway users` from now on")
    users = frozenset(text.partition(":")[0] for text in lines if ":" in text and not text.startswith("#"))
    return Commented(name, logins[0].file), users


def _password_lines(draft: Draft, place: Line, security: DynamicSecurity) -> list[str]:
    lines = []
    note = partial(draft.conf.report.note, place)
    for name, user in security.users.items():
        if user.is_disabled:
            note(f"left out: the user {name!r}, which is disabled")
        elif user.password_hash is None:
            note(f"the user {name!r} has no password, and can log in only with a certificate")
        elif fault := user_name_fault(name) or hash_fault(user.password_hash):
            draft.conf.report.ask(place, f"the user {name!r} CAN'T LOG IN with its password: {fault}")
        else:
            lines.append(f"{name}:{user.password_hash}")
        if user.client_id is not None and not user.is_disabled:
            note(
                "a user with a `clientid` can log in with another client id, also by certificate, but has no rights then"
            )
    return lines


def _convert(draft: Draft, plugin: Plugin, users: frozenset[str]) -> list[Rule]:
    report, line = draft.conf.report, plugin.file
    path = draft.conf.resolve(line.value)
    text = decode_text(draft.read(line, _MAX_ACL_BYTES), str(path), errors="replace")
    converted = convert_acl(text, users=users, names_are_levels=draft.conf.is_2_1)
    for number, note in converted.notes:
        report.note(Line(path, number, ""), note)
    for number, error in converted.errors:
        report.error(Line(path, number, ""), error)
    patterns = [rule["topic"] for rule in converted.rules if "user" not in rule and not rule.get("anonymous")]
    if patterns:
        what = (
            "patterns with %c or %u give no rights if that client id or user name has a `/`; "
            "a client whose id has `+` or `#` still gets the rights of the patterns without %c"
        )
        report.note(line, what)
    for topic in filter(_NAME_IN_LEVEL.search, patterns):
        report.note(line, f"{topic!r} has a name within a level, as in mosquitto 2.0; for 2.1 it was no name")
    return converted.rules
