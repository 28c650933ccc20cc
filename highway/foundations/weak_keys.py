"""A key of a `WeakKeyDictionary`, for an object of a compiled class, which can't be referenced weakly."""


class WeakKey:
    """Its only owner keeps it in a field, so that both end together."""

    __slots__ = ("__weakref__",)
