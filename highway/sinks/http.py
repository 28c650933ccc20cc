"""Post rows to a web server, as a list in JSON."""

from collections.abc import Sequence
from http import HTTPStatus

from highway.config.forwarders.sinks import SinkSection
from highway.errors import HighwayError
from highway.forwarding.policy import SendFailure

from .json_rows import row_as_json
from .posting import Answer, PostingTarget
from .rows import Row
from .sink import RefusedError, TargetError
from .trials import Trial

# The statuses that may be caused by individual rows; any other error applies to the whole batch. 400 is ambiguous,
# because servers use it both for one bad row and for an unsupported request format.
_FAILURES: dict[int, SendFailure] = {
    HTTPStatus.BAD_REQUEST: SendFailure.UNEXPLAINED,
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE: SendFailure.UNFIT,
    HTTPStatus.UNPROCESSABLE_ENTITY: SendFailure.UNFIT,
}


class HttpTarget(PostingTarget):
    """Posts each batch of rows to a webhook as a JSON array."""

    kind = "http"
    content_type = "application/json"

    def __init__(self, section: SinkSection) -> None:
        assert section.http is not None
        super().__init__(section, section.http, section.http.url)

    def _authorization(self, token: str) -> str:
        return f"Bearer {token}"

    def _encode(self, rows: Sequence[Row]) -> bytes:
        # Encode row by row: one large `json.dumps` call would hold the GIL and stall the event loop.
        items = (row_as_json(row, self._section) for row in rows)
        return f"[{','.join(items)}]".encode(errors="replace")

    def _check(self, answer: Answer, rows: Sequence[Row]) -> None:  # noqa: ARG002  the answer names no rows
        if HTTPStatus.OK <= answer.status < HTTPStatus.MULTIPLE_CHOICES:
            return
        # The body may quote payloads, which the broker doesn't log.
        text = f"the server answers {answer.status} {answer.phrase}".strip()
        if answer.status in _FAILURES:
            raise RefusedError(text, _FAILURES[answer.status])
        raise TargetError(text)


async def post_nothing(_name: str, section: SinkSection) -> list[Trial]:
    """Test the sink by posting an empty list."""
    target = HttpTarget(section)
    try:
        await target.connect()
        await target.write([])
    except HighwayError as error:
        return [Trial(target.address, str(error))]
    finally:
        await target.close()
    return [Trial(target.address)]
