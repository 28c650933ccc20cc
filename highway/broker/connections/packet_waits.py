"""The coroutines in which a client's packets wait for its rate limits, the storage or a plugin. `Inbox.run` drives them."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from highway.broker.access.authorisation import Question
from highway.broker.core import Core
from highway.foundations.coroutines import wait_for

if TYPE_CHECKING:
    from .inbox import Inbox


async def wait_for_rates(core: Core, inbox: Inbox, *, is_message: bool) -> None:
    """Wait until the client's rate limits allow another packet."""
    while wait_s := inbox.begin_rate_wait(is_message=is_message):
        await core.sleep(wait_s)


async def wait_for_storage(core: Core) -> None:
    """Wait while storage is behind. Await this before handling a packet that may expand to many times its size.

    Other packets are handled at once, and `Publisher.pause_until` pauses their clients afterwards.
    """
    while core.storage.is_behind:
        await wait_for(core.storage.when_caught_up)


async def after(wait: Awaitable[None], handle: Callable[[], None]) -> None:
    """Handle a packet after one of the waits above."""
    await wait
    handle()


async def after_decision(
    decide: Callable[[], Awaitable[set[Question]]], decided: Callable[[], None], unanswered: Callable[[], None]
) -> None:
    """Wait for the plugins, and call one of the two functions."""
    if await decide():
        unanswered()
    else:
        decided()
