"""Check the listeners for duplicate addresses, unusable certificates and unauthenticated network access."""

import ssl
import time
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from highway.config.addresses import overlap, socket_path_of
from highway.config.files.secret_files import SecretError, secret_file_fault
from highway.config.files.units import is_loopback
from highway.config.files.yaml_loader import Document
from highway.config.http_tokens import check_tokens
from highway.config.problems import KeyPath, Mark
from highway.config.schema import HttpSection, ListenerSection, TlsSection
from highway.config.sections import Section
from highway.config.tls.certificates import check_files
from highway.config.tls.preshared_keys import KeyFileError, read_key_file
lazy from highway.config.tls.revocation import revocation_warnings

_BACKEND_LOGIN: KeyPath = ("auth", "backend", "login")


def check_listeners(document: Document, *, refuses_expired: bool) -> None:
    """Check the listeners, and which clients may use them.

    `document` need not be valid: sections that fail schema validation are skipped here, and reported elsewhere.
    """
    tree = document.tree
    listeners = tree.get("listeners")
    listeners = listeners if isinstance(listeners, dict) else {}
    anonymous = _check_auth(document, listeners)
    seen: dict[KeyPath, ListenerSection] = {}
    for name, value in listeners.items():
        listener = _valid(ListenerSection, value, document)
        if listener is None:
            continue
        path: KeyPath = ("listeners", name)
        if listener.tls is not None:
            _check_tls(document, (*path, "tls"), listener.tls, refuses_expired=refuses_expired)
        if listener.psk is not None:
            _check_keys(document, (*path, "psk"), Path(listener.psk.file))
        _check_logins(document, path, listener)
        _check_address(document, path, listener, seen)
        seen[path] = listener
        is_anonymous = anonymous if listener.auth is None else listener.auth.anonymous
        if is_anonymous and listener.is_open and tree.get("insecure") is not True:
            _refuse_open_listener(document, path, listener)
    _check_http(document, seen, refuses_expired=refuses_expired)


def _refuse_open_listener(document: Document, path: KeyPath, listener: ListenerSection) -> None:
    where: KeyPath = (*path, "bind") if "bind" in listener.model_fields_set else path
    if any(problem.path == where for problem in document.problems):
        return
    auth: KeyPath = ("auth",) if listener.auth is None else (*path, "auth")
    remedy = "add `auth: {password_file: passwd}`"
    if document.node_at(auth) is not None:
        anonymous_mark = document.key_mark_of((*auth, "anonymous"))
        remedy = f"replace `anonymous: true` ({anonymous_mark}) with `password_file: passwd`"
    subject, local = (listener.bind, " listen on 127.0.0.1,") if listener.proxy is None else ("its proxy", "")
    document.add(
        where,
        f"{subject} is open to the network, and clients may connect without a password; {remedy} (`highway users "
        f"add` creates the file),{local} or set the top-level key `insecure` to true if every client on "
        "the network may connect",
    )


def _check_logins(document: Document, path: KeyPath, listener: ListenerSection) -> None:
    """Warn if a listener admits no client, or accepts a certificate alone although passwords are configured."""
    own, tls = listener.auth, listener.tls
    has_passwords = any(document.node_at((*section, "auth", "password_file")) for section in ((), path))
    has_issuer = document.node_at(("auth", "jwt", "issuer")) is not None
    if own is not None and own.jwt and not has_issuer:
        document.add((*path, "auth", "jwt"), "needs the section `auth.jwt` at the top level, which names the issuer")
    has_passwords |= has_issuer and (own is None or own.jwt is not False)  # a token is sent as the password
    if tls is not None and tls.require_certificate and has_passwords and tls.login is None:
        document.warn(
            (*path, "tls", "require_certificate"),
            "a certificate is enough here, without a password; add `login: password` to `tls:` to ask for both, or "
            "`login: either` to keep it so",
        )
    by_certificate = tls is not None and tls.cafile is not None and tls.login != "password"
    by_certificate |= listener.logs_in_by_key
    has_a_way = has_passwords or by_certificate or _asks_about_logins(document)
    if own is not None and not own.anonymous and not has_a_way:
        document.warn((*path, "auth"), "no client could connect; add a password_file, or write `anonymous: true`")


def _asks_about_logins(document: Document) -> bool:
    return any(document.node_at(key) is not None for key in (("auth", "plugins"), _BACKEND_LOGIN))


def _valid[S: Section](section: type[S], value: object, document: Document) -> S | None:
    """Validate `value` as a `section`. Return None if it is missing or invalid; the errors are reported elsewhere."""
    try:
        return section.model_validate(value, context=document.folder)
    except ValidationError:
        return None


def _check_http(document: Document, seen: dict[KeyPath, ListenerSection], *, refuses_expired: bool) -> None:
    """Check the HTTP API's tokens, certificate and address. `seen` contains the MQTT listeners."""
    http = _valid(HttpSection, document.tree.get("http"), document)
    if http is None:
        return
    check_tokens(document, http)
    if http.tls is not None:
        _check_tls(document, ("http", "tls"), http.tls.as_listener, refuses_expired=refuses_expired)
    if http.token is None and not is_loopback(http.bind):
        document.add(
            ("http", "bind"),
            f"{http.bind} is open to the network, and the HTTP API has no token; "
            "add `token: {file: ...}`, or use 127.0.0.1",
        )
    _check_address(document, ("http",), http, seen)


def _check_address(
    document: Document, path: KeyPath, section: ListenerSection | HttpSection, seen: dict[KeyPath, ListenerSection]
) -> None:
    """Report an address that overlaps that of a listener in `seen`."""
    first = next((key for key, listener in seen.items() if overlap(listener, section)), None)
    if first is None:
        return
    taken = f"is already taken by the listener at {_mark_of_address(document, first)}"
    text = f"{section.bind} port {section.port} {taken}"
    if socket := socket_path_of(section):
        text = f"can't listen on {socket}, which {taken}; give this listener another path"
    elif seen[first].bind != section.bind:
        text += f", on {seen[first].bind}; remove one of the two, or give it another port"
    document.add(path, text, _mark_of_address(document, path))


def _mark_of_address(document: Document, path: KeyPath) -> Mark:
    """Return the position of a listener, or that of its address if a later file or a variable has set it."""
    own = document.key_mark_of(path)
    marks = [document.key_mark_of((*path, key)) for key in ("port", "bind", "socket") if document.node_at((*path, key))]
    return next((mark for mark in marks if mark.file != own.file), own)


def _check_tls(document: Document, path: KeyPath, tls: TlsSection, *, refuses_expired: bool) -> None:
    end, faults = check_files(tls)
    if refuses_expired and 0 < end < time.time():
        document.add((*path, "certfile"), f"{tls.certfile} has expired; renew it")
    for fault in faults:
        document.add((*path, fault.key), fault.detail)
    if faults:
        return
    if tls.crlfile is not None and tls.cafile is not None:
        for warning in revocation_warnings(tls.crlfile, tls.cafile):
            document.warn((*path, "crlfile"), warning)
    key, file = ("keyfile", tls.keyfile) if tls.keyfile is not None else ("certfile", tls.certfile)
    if fault_of_key := secret_file_fault(Path(file)):  # only a warning, because tools often create world-readable keys
        document.warn((*path, key), f"{file} holds a private key: {fault_of_key}")
    if not end:
        document.warn((*path, "certfile"), "the certificate is not valid yet: is the clock right?")


def _check_keys(document: Document, path: KeyPath, file: Path) -> None:
    if not ssl.HAS_PSK:
        fault = "this Python's OpenSSL was built without pre-shared keys; use the Debian package or the Docker image"
        document.add(path, fault, document.key_mark_of(path))
    key = (*path, "file")
    try:
        for warning in read_key_file(file).warnings():
            document.warn(key, f"{file} {warning}")
    except KeyFileError as error:
        for mark, fault in error.problems:
            document.add(key, fault, mark)
    except SecretError as error:
        document.add(key, str(error))


def _logs_in_by_key(document: Document, listener: str) -> bool:
    """Like `ListenerSection.logs_in_by_key`, for a listener that may be invalid."""
    login = document.node_at(("listeners", listener, "psk", "login"))
    has_keys = document.node_at(("listeners", listener, "psk")) is not None
    return has_keys and (login is None or login.value != "password")


def _check_auth(document: Document, listeners: dict[str, Any]) -> bool:
    """Return whether anonymous clients may connect, and report an `auth` section that admits no client at all."""
    if "auth" not in document.tree:
        return True
    section = document.tree["auth"]
    if not isinstance(section, dict):
        return False
    anonymous = section.get("anonymous", False)
    has_own_auth = any(document.node_at(("listeners", name, "auth")) for name in listeners)
    asks_for_certificates = any(document.node_at(("listeners", name, "tls", "cafile")) for name in listeners)
    checks_passwords = any(section.get(key) for key in ("password_file", "jwt", "plugins"))
    checks_passwords |= document.node_at(_BACKEND_LOGIN) is not None
    asks_for_keys = any(_logs_in_by_key(document, name) for name in listeners)
    knows_a_way = checks_passwords or asks_for_certificates or asks_for_keys or has_own_auth
    if (
        anonymous is False
        and not knows_a_way
        and not any(problem.path[:1] == ("auth",) for problem in document.problems)
    ):
        key: KeyPath = ("auth", "anonymous") if "anonymous" in section else ("auth",)
        document.add(
            key,
            "no client could connect; add a password_file, `backend` with `login`, plugins, or a listener with "
            "`tls: {cafile: ...}`, or write `anonymous: true` and use listeners on 127.0.0.1",
            document.key_mark_of(key),
        )
    return anonymous is True
