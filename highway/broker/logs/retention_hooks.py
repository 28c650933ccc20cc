"""Let several parts of the broker see messages before retention deletes them."""

from collections.abc import Callable
from functools import partial

from highway.storage import BeforeRetention


class RetentionHooks:
    """Chains several hooks for `Engine.before_retention`. Each hook runs when the previous hook calls `proceed`."""

    def __init__(self, *hooks: BeforeRetention | None) -> None:
        """Chain the hooks.

        None is ignored and chains are flattened, so the current `before_retention` can be passed.
        """
        self.hooks: list[BeforeRetention] = []
        for hook in filter(None, hooks):
            self.hooks += hook.hooks if isinstance(hook, RetentionHooks) else [hook]

    def __call__(self, log: str, end: int, reason: str, proceed: Callable[[], None]) -> None:
        for hook in reversed(self.hooks):
            proceed = partial(hook, log, end, reason, proceed)
        proceed()
