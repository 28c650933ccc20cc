"""Compare the permissions that the access rules give two clients."""

from highway.mqtt.topics import intersection

from .authorisation import Permission, Permissions


def has_all_permissions(own: Permissions | None, other: Permissions | None) -> bool:
    """Return whether the rules of `own` allow everything that those of `other` allow. Plugins are not asked.

    A topic that only `other` may use matches an allow rule of `other`, and either no rule or a deny rule of `own`. It
    is therefore enough to test the allowed filters of `other`, and their intersections with the denied filters of
    `own`. A filter that only several allow rules cover together counts as denied, as it does in a SUBSCRIBE.
    """
    if own is None or own is other:
        return True
    if other is None:
        return False
    denied = set(own.filters(allow=False))
    for allowed in set(other.filters(allow=True)):
        parts = {allowed, *(intersection(allowed, topic_filter) for topic_filter in denied)}
        for part in filter(None, parts):
            if any(
                _allows(other, permission, part) and not _allows(own, permission, part) for permission in Permission
            ):
                return False
    return True


def _allows(permissions: Permissions, permission: Permission, topic_filter: bytes) -> bool:
    rule = permissions.deciding_rule(permission, topic_filter)
    return rule is not None and rule.allow
