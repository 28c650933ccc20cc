"""Give Slack's messages a top-level `text`, which Slack shows in push notifications. Apprise sends only an attachment."""

from typing import Any

# Slack's three control characters. Importing `html` for them would cost every broker half a megabyte.
_ESCAPES = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;"})


def add_top_level_text(plugin: Any, body: str) -> None:
    """Make Apprise's object for a Slack URL send `body` with a top-level text. Call this before each notification."""

    def send(url: str, payload: dict[str, Any], *arguments: Any, **options: Any) -> Any:
        return type(plugin)._send(plugin, url, _with_text(payload, body), *arguments, **options)  # noqa: SLF001

    plugin._send = send  # noqa: SLF001  Apprise has no option or public hook for the payload


def _with_text(payload: dict[str, Any], body: str) -> dict[str, Any]:
    if "attachments" not in payload:  # a workflow defines its own variables
        return payload
    attachment = payload["attachments"][0]
    if "blocks" in attachment:  # the URL asks for this layout, so keep it
        first_line = body.partition("\n")[0]
        return {**payload, "text": first_line.translate(_ESCAPES), "mrkdwn": False}
    # Slack shows both the text and the attachments, so move the text instead of copying it.
    without_attachments = {key: value for key, value in payload.items() if key != "attachments"}
    return {**without_attachments, "text": attachment["text"]}
