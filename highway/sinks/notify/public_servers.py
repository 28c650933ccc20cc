"""Refuse a URL that Apprise would send to a public server by mistake.

Some services have both a public server and self-hosted ones. If Apprise doesn't recognise a host in such a URL, it takes
that part for a topic or a key, and chooses the public server. At ntfy.sh, anybody can read a topic such as `alarms`.
"""

import re
from typing import Any

from highway.sinks.sink import TargetError

# The domains of each service's public server, by Apprise's name for the service.
_PUBLIC_DOMAINS = {
    "ntfy": ("ntfy.sh",),
    "Fluxer": ("fluxer.app",),
    "Sparetext": ("sparetext.dev",),
    "Stoat": ("stoat.chat", "revolt.chat"),
    "Vikunja": ("vikunja.cloud",),
}
_PARTS = re.compile(
    r"[^:]*://(?P<pasted_scheme>https?://)?(?:[^/?]*@)?(?P<first>[^/?]*)(?P<path>[^?]*)(?P<query>.*)", re.IGNORECASE
)
_TOPIC_OR_KEY = re.compile(r"[\w+%,-]+", re.ASCII)  # has neither the dots of a host nor the colon of a port
_ASKS_FOR_PUBLIC = re.compile(r"[?&]mode=cloud\b", re.IGNORECASE)
_HAS_RECIPIENTS = re.compile(r"[?&](to|topics?)=", re.IGNORECASE)


def check_server(plugin: Any, url: str) -> None:
    """Raise TargetError if Apprise's object for `url` sends to a public server, and the URL doesn't plainly say so."""
    service = str(plugin.service_name)
    if service in _PUBLIC_DOMAINS and plugin.mode == "cloud" and not _means_public_server(service, url):
        raise TargetError(
            f"Apprise finds no valid host and path in this URL, and would use the public server of {service}",
            "check the host, the port and the path; for the public server, add the parameter mode=cloud",
        )


def _means_public_server(service: str, url: str) -> bool:
    parts = _PARTS.fullmatch(url)
    assert parts is not None
    first, has_path = parts["first"], bool(parts["path"].strip("/"))
    host = first.partition(":")[0].lower()
    if any(f".{host}".endswith(f".{domain}") for domain in _PUBLIC_DOMAINS[service]):
        return True
    if _ASKS_FOR_PUBLIC.search(parts["query"]):
        return True
    if parts["pasted_scheme"]:
        return False
    if service == "ntfy":
        # Only ntfy://TOPIC is unambiguous. If a topic follows, the first part was probably meant as a host.
        return bool(_TOPIC_OR_KEY.fullmatch(first)) and not has_path and not _HAS_RECIPIENTS.search(parts["query"])
    if not first:
        return not has_path  # the key is in the query
    return bool(_TOPIC_OR_KEY.fullmatch(first))
