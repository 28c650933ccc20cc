"""Translates a libpq connection URL, as database providers show it, into a URL for asyncpg.

asyncpg knows only some of libpq's parameters, and sends the others to the server as settings. That works for
`application_name` or `search_path`, but not for client-side parameters: PostgreSQL refuses `connect_timeout`, and a
connection pooler may silently drop `channel_binding`.
"""

import os
import re
import ssl
from typing import NamedTuple
from urllib.parse import parse_qsl, quote, unquote, urlencode

from highway.config.forwarders.sink_urls import split_url
from highway.errors import HighwayError

# libpq parameters that the sink ignores. Its own `timeout` detects a dead connection, and its single connection needs
# no load balancing.
_TUNING = {
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "load_balance_hosts",
    "sslcompression",
}

_VERIFY_SERVER = (
    "remove it, and authenticate the server with sslmode=verify-full and sslrootcert=FILE or sslrootcert=system"
)
# libpq parameters that asyncpg lacks: name -> (values compatible with asyncpg's behaviour, remedy for other values).
_UNSUPPORTED: dict[str, tuple[tuple[str, ...], str]] = {
    "channel_binding": (("disable", "prefer"), _VERIFY_SERVER),
    "gssdelegation": (("0",), "remove it"),
    "gssencmode": (("disable", "prefer"), _VERIFY_SERVER),
    "hostaddr": ((), "remove it, and write the address as the URL's host or in /etc/hosts"),
    "require_auth": ((), _VERIFY_SERVER),
    "requirepeer": ((), "remove it, and let only the server's user write to the socket's directory"),
    "requiressl": (("0",), "write sslmode=require instead"),
    "ssl": ((), "write sslmode=require or sslmode=disable instead"),
    "sslcertmode": (("allow",), "remove it, and name a client certificate with sslcert=FILE if the server needs one"),
    "sslcrldir": ((), "join the revocation lists in one file, and write sslcrl=FILE instead"),
    "sslsni": (("1",), "remove it; the sink always sends the server's name"),
}
_SYNONYMS_OF_REQUIRE = ("ssl=true", "requiressl=1")
_MODES_WITHOUT_VERIFICATION = ("allow", "prefer")
_MODES_THAT_REQUIRE_TLS = ("require", "verify-ca", "verify-full")


class PostgresqlUrl(NamedTuple):
    """What the sink passes to asyncpg."""

    dsn: str
    connect_timeout_s: int | None
    warning: str  # "" if there is none


def translate_url(url: str) -> PostgresqlUrl:
    """Return the URL for asyncpg. Raises HighwayError if the sink can't honour a parameter."""
    base, _, query = url.partition("?")
    parameters = _supported_parameters(query)
    connect_timeout_s = _timeout_s(unquote(parameters.pop("connect_timeout", "0")))
    if fallback := parameters.pop("fallback_application_name", ""):
        parameters.setdefault("application_name", fallback)
    if parameters.pop("channel_binding", ""):
        parameters |= _instead_of_channel_binding(parameters)
    if parameters.get("sslrootcert") == "system":
        parameters |= _system_verification(parameters.get("sslmode"))

    warning = ""
    has_ca_files = "sslrootcert" in parameters or "sslcrl" in parameters
    if has_ca_files and parameters.get("sslmode", "prefer") in _MODES_WITHOUT_VERIFICATION:
        warning = "sslrootcert and sslcrl have no effect while TLS is optional: write sslmode=verify-full"
    query = "&".join(f"{name}={value}" for name, value in parameters.items())
    return PostgresqlUrl(f"{base}?{query}" if query else base, connect_timeout_s, warning)


def failover_dsns(dsn: str) -> list[str]:
    """Return variants of a URL with the host list rotated. After a connection timeout, try the next variant.

    asyncpg has one timeout for all hosts, so it never gets past a silent host. Every URL still names all hosts, because
    asyncpg uses the whole list for `target_session_attrs` and to find a password in .pgpass.
    """
    url = split_url(dsn)
    user, at, hosts = url.netloc.rpartition("@")
    # asyncpg uses Python's URL parser, which refuses brackets in most host lists, so IPv6 addresses are percent-encoded.
    hosts = re.sub(r"\[(.*?)\]", lambda address: address[1].replace(":", "%3A"), hosts)
    parameters = dict(parse_qsl(url.query))
    if "host" in parameters:
        parameters["host"] = ",".join(map(_bracketed, parameters["host"].split(",")))
    count = len((hosts or parameters.get("host", "")).split(","))

    def starting_at(first: int, **changes: str) -> str:
        changes |= {name: _rotated(parameters[name], first) for name in parameters.keys() & {"host", "port"}}
        return f"{url.scheme}://{user}{at}{_rotated(hosts, first)}{url.path}?{urlencode(parameters | changes)}"

    dsns = [starting_at(first) for first in range(count)]
    # Like libpq, make a second pass that accepts any server if no standby answered.
    if count > 1 and parameters.get("target_session_attrs") == "prefer-standby":
        dsns += [starting_at(first, target_session_attrs="any") for first in range(count)]
    return dsns


def _bracketed(host: str) -> str:
    """Put an IPv6 address in brackets. In the parameter `host`, libpq takes it without them, and asyncpg with them."""
    is_bare_ipv6 = host.count(":") > 1 and not host.startswith(("[", "/"))
    return f"[{host}]" if is_bare_ipv6 else host


def _rotated(comma_separated: str, first: int) -> str:
    items = comma_separated.split(",")
    return ",".join(items[first:] + items[:first])


def _supported_parameters(query: str) -> dict[str, str]:
    """Return the query parameters that have an effect, with their values still percent-encoded."""
    parameters: dict[str, str] = {}
    for pair in filter(None, query.split("&")):
        encoded_name, equals, value = pair.partition("=")
        name = unquote(encoded_name)
        if not equals:
            raise HighwayError("a parameter of the URL has no value", "write NAME=VALUE, and %26 for an & in a value")
        if not value or name in _TUNING:  # an empty value means the default
            continue
        if pair in _SYNONYMS_OF_REQUIRE:
            if not parameters.get("sslmode", "").startswith("verify-"):
                parameters["sslmode"] = "require"
        elif pair == "channel_binding=require":  # Neon's URLs have this
            parameters[name] = value
        elif name in _UNSUPPORTED:
            harmless_values, remedy = _UNSUPPORTED[name]
            if value not in harmless_values:
                raise HighwayError(f"the sink doesn't support {pair} in its URL", remedy)
        else:
            parameters[encoded_name] = value
    return parameters


def _timeout_s(text: str) -> int | None:
    try:
        seconds = int(text)
    except ValueError:
        raise HighwayError(f"connect_timeout={text} is invalid", "write whole seconds, such as 10") from None
    return seconds if seconds > 0 else None  # as in libpq, zero or less means no timeout


def _instead_of_channel_binding(parameters: dict[str, str]) -> dict[str, str]:
    """Return the parameters with which the password reaches only a server that has proved its identity.

    asyncpg has no channel binding, so the server's certificate must be the proof.
    """
    sslmode = parameters.get("sslmode")
    if sslmode not in _MODES_THAT_REQUIRE_TLS:
        raise HighwayError("the sink doesn't support channel_binding=require in its URL", _VERIFY_SERVER)
    if sslmode != "require":
        return {}
    has_own_ca = parameters["sslrootcert"] != "system" if "sslrootcert" in parameters else _has_default_ca_file()
    if has_own_ca:
        return {"sslmode": "verify-ca"}  # as `require` does with a CA file, whose certificates needn't name the host
    return {"sslmode": "verify-full", "sslrootcert": "system"}


def _has_default_ca_file() -> bool:
    # Unlike pathlib, these functions raise no error if the home directory is missing or inaccessible.
    file = os.path.expanduser("~/.postgresql/root.crt")  # noqa: PTH111
    return bool(os.environ.get("PGSSLROOTCERT")) or os.path.exists(file)  # noqa: PTH110


def _system_verification(sslmode: str | None) -> dict[str, str]:
    """Return the parameters that stand for `sslrootcert=system`."""
    # Anyone can get a certificate from a public CA, so libpq also insists on checking the host name.
    if sslmode not in (None, "verify-full"):
        raise HighwayError(f"sslmode={sslmode} is too weak for sslrootcert=system", "write sslmode=verify-full")
    cafile: str | None = ssl.get_default_verify_paths().cafile
    if not cafile:
        remedy = "install the package ca-certificates, or write sslrootcert=FILE"
        raise HighwayError("sslrootcert=system finds no file with the system's CA certificates", remedy)
    return {"sslmode": "verify-full", "sslrootcert": quote(cafile)}
