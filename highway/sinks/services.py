"""Send a text to one URL with the library Apprise, so that the text stays text and the URL stays secret."""

import asyncio
import logging
import re
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, TypeVar
from urllib.parse import unquote

from highway.extras import install_command
from highway.log_lines import HIDDEN, printable

from .sink import TargetError

T = TypeVar("T")

_TITLE = "Highway"  # Apprise escapes titles for some services only, so this has no text of a message
_MAX_SUBJECT_CHARS = 150
_MAX_BODY_CHARS = 3000  # ntfy makes a file of more than 4,096 bytes, and Telegram counts the title too
_MAX_REASON_CHARS = 300
# Apprise passes mentions on: @all, <@123>, <!channel>. A space without width breaks them, and links with a label too.
_INSIDE_MARKUP = re.compile(r"(?<=[@<])(?=\S)|(?<=\])(?=\()")
# These show Markdown, although Apprise sends them text as it is.
_ALWAYS_MARKDOWN = ("Discord", "Guilded", "Mattermost")
_CAUSE = "Socket Exception: "  # begins the debug lines that say why a connection or a login has failed
_REFUSED_COPY = "SMTP recipient "  # begins the warning that a mail has reached only some of its addresses
_MIN_SECRET_CHARS = 4
_LOADING = threading.Lock()  # Apprise imports its services at the first URL


class Service:
    """One line of the file with URLs. It sends one text at a time."""

    def __init__(self, line: int, url: str, timeout_ms: int) -> None:
        self.name = f"line {line} ({url.partition('://')[0]})"
        self._url = url
        self._timeout_s = timeout_ms / 1000
        self._plugin: Any = None

    async def load(self) -> None:
        """Let Apprise check the URL, which sends nothing. Raises TargetError."""
        self._plugin = await _in_own_thread(self._load)

    async def send(self, texts: Sequence[str]) -> str:
        """Send the first of the texts that fits, or the beginning of the last. Raises TargetError.

        If the URL has several recipients and only some have got the text, return why; otherwise "".
        """
        return await _in_own_thread(lambda: self._send(texts))

    def _send(self, texts: Sequence[str]) -> str:
        if self._plugin is None:
            self._plugin = self._load()
        plugin = self._plugin
        import apprise  # noqa: PLC0415  optional

        title, body = self._fitting(texts)
        reached = []

        def mark_delivered(key: object, per_message: bool = False) -> None:  # noqa: FBT001, FBT002  as in Apprise
            type(plugin).mark_delivered(plugin, key, per_message)
            if len(plugin) > 1 and not per_message:
                reached.append(key)

        plugin.mark_delivered = mark_delivered  # Apprise's result doesn't tell a partial failure from a complete one
        sender = apprise.Apprise(plugin, asset=plugin.asset)
        with sender.notify(body, title, body_format=apprise.NotifyFormat.TEXT, log_level=logging.DEBUG) as result:
            if result:
                return ""
            said = [one.message for one in result.logs() if _explains(one.level, one.message)]
        # The library requests names the real cause last, behind the address.
        causes = (line.removeprefix(_CAUSE).rpartition("(Caused by ")[2].rstrip(".") for line in said)
        reason = self._without_secrets("; ".join(dict.fromkeys(causes)))
        if reached or any(line.startswith(_REFUSED_COPY) for line in said):
            return f"not all recipients were reached: {reason}"
        raise TargetError(reason or "the service has not taken the text")

    def _load(self) -> Any:
        """Return Apprise's object for the URL. Raises TargetError."""
        # Apprise logs URLs, tokens and payloads. Only `_send` reads these lines.
        logging.getLogger("apprise").propagate = False
        logging.getLogger("apprise").setLevel(logging.DEBUG)
        logging.getLogger("urllib3").propagate = False  # it logs the paths of requests
        with _LOADING:
            try:
                import apprise  # noqa: PLC0415  optional
            except ImportError as error:
                raise TargetError(f"`notify` needs Apprise: {install_command('notify')} ({error})") from error
            # With these, Apprise starts no threads, and lets no reader's device load its logo from the internet.
            asset = apprise.AppriseAsset(
                app_id=_TITLE,
                app_desc=_TITLE,
                async_mode=False,
                service_timeout=0,
                image_url_mask="",
                image_url_logo="",
            )
            try:
                plugin: Any = apprise.Apprise.instantiate(self._url, asset=asset, suppress_exceptions=False)
            except Exception as error:  # noqa: BLE001  each service raises its own, and the text may quote the URL
                raise TargetError(self._without_secrets(str(error))) from None
        if plugin is None:
            raise TargetError("Apprise can't use this URL", "check its form in the manual of Apprise")
        if plugin.overflow_mode == apprise.OverflowMode.UPSTREAM:  # the service would refuse a long text for ever
            plugin.overflow_mode = apprise.OverflowMode.TRUNCATE
        if len(plugin) > 1:
            plugin.retry = max(plugin.retry, 1)  # only for the recipients that the first attempt has missed
        # With Apprise's 4 s, a slow service would get the text again at each attempt.
        for limit in {"socket_connect_timeout", "socket_read_timeout"} - vars(plugin).keys():  # unless the URL sets it
            setattr(plugin, limit, self._timeout_s)
        return plugin

    def _fitting(self, texts: Sequence[str]) -> tuple[str, str]:
        """Return the title and the body for this service."""
        from apprise import NotifyFormat, conversion  # noqa: PLC0415  optional

        plugin = self._plugin
        if plugin.service_name == "E-Mail":
            return texts[0].partition("\n")[0][:_MAX_SUBJECT_CHARS], texts[0]
        bodies = [_INSIDE_MARKUP.sub("\u200b", text) for text in texts]
        if plugin.service_name in _ALWAYS_MARKDOWN and plugin.resolve_format(NotifyFormat.TEXT) == NotifyFormat.TEXT:
            bodies = [conversion.convert_between(NotifyFormat.TEXT, NotifyFormat.MARKDOWN, body) for body in bodies]
        room = min(plugin.body_maxlen or _MAX_BODY_CHARS, _MAX_BODY_CHARS) - len(_TITLE) - 2
        wanted = plugin.resolve_format(NotifyFormat.TEXT)
        # Apprise cuts the text after it has escaped it.
        fitting = (body for body in bodies if len(conversion.convert_between(NotifyFormat.TEXT, wanted, body)) <= room)
        return _TITLE, next(fitting, bodies[-1])

    def _without_secrets(self, text: str) -> str:
        """Return a text without any part of the URL. Even a host or a topic may be the secret of a service."""
        values = re.sub(r"[?&][\w+-]+=", " ", self._url.partition("://")[2])
        parts = set(re.split(r"[^\w.-]+", f"{values} {unquote(values)}"))
        secrets = sorted((part for part in parts if len(part) >= _MIN_SECRET_CHARS), key=len, reverse=True)
        if secrets:
            text = re.sub("|".join(map(re.escape, secrets)), HIDDEN, text, flags=re.IGNORECASE)
        return printable(text)[:_MAX_REASON_CHARS]


def _explains(level: str, line: str) -> bool:
    """Return whether a line of Apprise's log says why an attempt has failed."""
    return level in ("WARNING", "ERROR") or line.startswith(_CAUSE)


async def _in_own_thread(work: Callable[[], T]) -> T:
    """Return the result of `work`. A service that hangs must hold up neither a pool of threads nor the broker's exit."""
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(work())
        except Exception as error:  # noqa: BLE001  the caller gets it
            result.set_exception(error)

    threading.Thread(target=run, name="notify", daemon=True).start()
    return await asyncio.wrap_future(result)
