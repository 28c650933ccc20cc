"""Hides the secrets in a sink's URL, for log lines, the API and `highway config show`.

Providers put keys anywhere: `?code=KEY`, `?sig=KEY`, `/hooks/KEY`. So a part is shown only if it is known to be harmless.
"""

import re
from urllib.parse import SplitResult, quote, unquote, unquote_plus, urlsplit

from highway.foundations.log_lines import HIDDEN

# The query parameters whose values are shown, for each kind of sink that has a `url`.
_HARMLESS = {
    "http": "",
    "influxdb": "accept_partial bucket bucketID consistency db no_sync org orgID precision rp",
    "postgresql": """
        application_name channel_binding client_encoding connect_timeout database dbname fallback_application_name
        gssdelegation gssencmode gsslib host hostaddr keepalives keepalives_count keepalives_idle keepalives_interval
        krbsrvname load_balance_hosts passfile port require_auth requirepeer requiressl search_path service ssl
        ssl_max_protocol_version ssl_min_protocol_version sslcert sslcertmode sslcompression sslcrl sslcrldir sslkey
        sslmode sslnegotiation sslrootcert sslsni target_session_attrs tcp_user_timeout user
    """,
}
KINDS_WITH_URL = frozenset(_HARMLESS)

_HOST_AND_PORT = re.compile(r"(\[[^\]]*\]|[^:&=]*)(:\d*)?")
_PARAMETER = re.compile(r"([\w.$%-]+)=([^=].*)")  # doesn't match a bare Base64 key, which may end with '='
# Shorter values stay visible in error messages; hiding every `1` because of `v=1` would garble them.
_MIN_SECRET_CHARS = 6
_POSTGRESQL_AUTHORITY = re.compile(r"postgres(?:ql)?://([^/?#]*)", re.IGNORECASE)


def split_url(url: str) -> SplitResult:
    """Like `urlsplit`, but accept IPv6 addresses anywhere in a PostgreSQL host list. Raises ValueError."""
    found = _POSTGRESQL_AUTHORITY.match(url)
    if found is None:
        return urlsplit(url)
    user, at, hosts = found[1].rpartition("@")
    before, after = url[: found.start(1)], url[found.end() :]
    one_for_each_host = [urlsplit(f"{before}{user}{at}{host}{after}") for host in hosts.split(",")]
    return one_for_each_host[0]._replace(netloc=found[1])


class MaskedUrl:
    """The URL of a sink of one of the `KINDS_WITH_URL`. `shown` is the URL without its secrets.

    Different URLs may have the same `shown`, so never use it to identify or compare sinks.
    """

    def __init__(self, kind: str, url: str) -> None:
        self._kind = kind
        self._secrets: set[str] = set()
        self.shown = self._mask(url)

    def hide_in(self, text: str) -> str:
        """Return a server's error message without the secrets of this URL, which the server may quote."""
        for secret in sorted(self._secrets, key=len, reverse=True):
            text = text.replace(secret, HIDDEN)
        return text

    def _mask(self, url: str) -> str:
        scheme, authority, path, query, fragment = split_url(url)
        user, at, hosts = authority.rpartition("@")
        has_odd_path = self._kind != "http" and not set(path).isdisjoint("@&=")
        if has_odd_path or not all(map(_HOST_AND_PORT.fullmatch, hosts.split(","))):
            # The URL was split wrongly, as with an unencoded password or a missing '?'. Any part may hold the secret,
            # so hide them all.
            return f"{scheme}://{self._hide(f'{authority}{path}?{query}')}"
        if user and self._kind != "postgresql":  # web services accept a key as the user name
            user = self._hide(user)
        if self._kind == "http" and path.strip("/"):
            path = f"/{self._hide(path)}"
        shown = f"{scheme}://{user}{at}{hosts}{path}"
        if query:
            shown += "?" + "&".join(map(self._mask_parameter, filter(None, query.split("&"))))
        return f"{shown}#{HIDDEN}" if fragment else shown

    def _mask_parameter(self, parameter: str) -> str:
        found = _PARAMETER.fullmatch(parameter)
        if found is None:
            return self._hide(parameter)
        name, value = found.groups()
        # A second '=' may belong to another parameter after a wrong separator, as in `db=plant;key=KEY`.
        is_harmless = name in _HARMLESS[self._kind].split() and "=" not in value
        return parameter if is_harmless else f"{name}={self._hide(value)}"

    def _hide(self, part: str) -> str:
        """Record `part` as a secret for `hide_in`, in encoded and decoded forms, and return the placeholder."""
        for form in part, unquote(part), unquote_plus(part), quote(unquote(part)):
            # A server may quote just one path segment, or just the `value` of `options=-c name=value`.
            pieces = [form, *form.split("/"), *re.findall(r"=([^\s&?]+)", form)]
            self._secrets.update(piece for piece in pieces if len(piece) >= _MIN_SECRET_CHARS)
        return HIDDEN
