"""Describe an HTTP redirect for an error message."""

from urllib.parse import urljoin, urlsplit

from .log_lines import HIDDEN, printable

_REDIRECTS = (301, 302, 303, 307, 308)
_MAX_ORIGIN_CHARS = 150


def describe_redirect(status: int, url: str, location: str | None) -> str:
    """Return "a redirect to ADDRESS" for the answer to a request for `url`, or "" if the answer is no redirect.

    `location` is the answer's Location header. The address has only the scheme, host and port, because a server may
    repeat the request's password or key anywhere in the rest.
    """
    if status not in _REDIRECTS or not location:
        return ""
    try:
        target = urlsplit(urljoin(url, location))
    except ValueError:
        return "a redirect to an invalid address"
    origin = f"{target.scheme}://{target.netloc.rpartition('@')[2]}"
    path = f"/{HIDDEN}" if target.path.strip("/") else ""
    return f"a redirect to {printable(origin[:_MAX_ORIGIN_CHARS])}{path}"
