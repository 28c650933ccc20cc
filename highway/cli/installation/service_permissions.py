"""Finds an installed broker's permissions under systemd: its user, its groups, and the folders hidden from it.

The unit files are parsed directly, because `systemctl` needs a running systemd.
"""

import grp
import os
import pwd
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from highway.foundations.installed import Installed, install_root

# Earlier folders take precedence, see systemd.unit(5).
_UNIT_FOLDERS = ("etc", "run", "usr/local/lib", "usr/lib", "lib")
_YES = ("1", "yes", "true", "on")
_HOMES = ("home", "root", "run/user")
_TEMPORARY = ("tmp", "var/tmp")
# The user ids that systemd assigns temporarily (DynamicUser=) to a service without an account.
_DYNAMIC_IDS = range(61_184, 65_520)


@dataclass(frozen=True, slots=True)
class ServicePermissions:
    """What the process of one installed broker may read."""

    unit: str
    user: str
    group: str
    uid: int = _DYNAMIC_IDS[-1]
    gid: int = _DYNAMIC_IDS[-1]
    other_gids: tuple[int, ...] = ()
    hidden: tuple[Path, ...] = ()  # folders that the unit replaces with empty ones
    mounted: tuple[Path, ...] = ()  # the unit's bind mounts, which are visible even inside hidden folders

    @property
    def has_account(self) -> bool:
        return self.uid not in _DYNAMIC_IDS

    def allow(self, path: Path, mode: int) -> bool:
        """Return whether the service has the permissions in `mode`. The kernel decides, so POSIX ACLs apply.

        The parent folders of `path` aren't checked. The caller must be root, in a single-threaded process.
        """
        fd = os.open(path, getattr(os, "O_PATH", os.O_RDONLY))
        try:
            with self._as_real_user():
                return os.access(f"/proc/self/fd/{fd}", mode)
        finally:
            os.close(fd)

    @contextmanager
    def _as_real_user(self) -> Iterator[None]:
        """Switch the real ids, which access(2) checks, to the service's. The effective user stays root."""
        uid, gid, groups = os.getuid(), os.getgid(), os.getgroups()
        os.setgroups(self.other_gids)
        try:
            os.setregid(self.gid, -1)
            os.setreuid(self.uid, -1)
            yield
        finally:
            os.setreuid(uid, -1)
            os.setregid(gid, -1)
            os.setgroups(groups)


def permissions_of(broker: Installed) -> ServicePermissions | None:
    """Return the permissions of a broker's service; None if it runs as root or doesn't exist."""
    unit = _read_unit(broker)
    user = _last(unit, "User") or _owner_of(broker.data_dir)
    account = _account_of(user)
    # A configuration file with no account and no data, such as a draft beside highway.yaml, isn't a service.
    is_only_a_file = account is None and not broker.exists()
    if not user or is_only_a_file or (account is not None and account.pw_uid == 0):
        return None
    hidden = _hidden_folders(unit)
    binds = [*unit.get("BindPaths", ()), *unit.get("BindReadOnlyPaths", ())]
    mounted = tuple(_mount_point(bind) for bind in binds)
    added_gids = _gids_of(unit.get("SupplementaryGroups", []))
    if account is None:
        return ServicePermissions(broker.unit, user, user, other_gids=tuple(added_gids), hidden=hidden, mounted=mounted)
    gid = [account.pw_gid, *_gids_of(unit.get("Group", []))][-1]
    other_gids = (*os.getgrouplist(account.pw_name, gid), *added_gids)
    return ServicePermissions(
        broker.unit, account.pw_name, group_name(gid), account.pw_uid, gid, other_gids, hidden, mounted
    )


def has_unit(broker: Installed) -> bool:
    """Return whether systemd runs a broker. A container has the same paths, but no unit."""
    return bool(_read_unit(broker))


def group_name(gid: int) -> str:
    """Return the name of a group, or its number if it has none."""
    with suppress(KeyError):
        return grp.getgrgid(gid).gr_name
    return str(gid)


def _read_unit(broker: Installed) -> dict[str, list[str]]:
    """Parse a broker's systemd unit and drop-ins into {key: list of space-separated values}."""
    folders = [install_root() / folder / "systemd/system" for folder in _UNIT_FOLDERS]
    names = [broker.unit, "highway@.service"] if broker.instance else [broker.unit]
    units = [folder / name for name in names for folder in folders if (folder / name).is_file()]
    drop_ins: dict[str, Path] = {}
    for folder in folders:
        for name in names:
            for file in (folder / f"{name}.d").glob("*.conf"):
                drop_ins.setdefault(file.name, file)
    found: dict[str, list[str]] = {}
    for file in [*units[:1], *(drop_ins[name] for name in sorted(drop_ins))]:
        text = file.read_text(encoding="utf-8", errors="replace")
        for line in text.replace("\\\n", " ").splitlines():
            key, _, value = line.partition("=")
            words = [word.strip("\"'") for word in value.replace("%i", broker.instance).split()]
            # An empty value resets a key.
            found[key.strip()] = [*found.get(key.strip(), ()), *words] if words else []
    return found


def _last(unit: dict[str, list[str]], key: str) -> str:
    words = unit.get(key)
    return words[-1] if words else ""


def _hidden_folders(unit: dict[str, list[str]]) -> tuple[Path, ...]:
    hides_homes = _last(unit, "ProtectHome") in (*_YES, "tmpfs")
    hides_temporary = _last(unit, "PrivateTmp") in _YES or _last(unit, "DynamicUser") in _YES
    names = [*(_HOMES if hides_homes else ()), *(_TEMPORARY if hides_temporary else ())]
    return tuple(install_root() / name for name in names)


def _mount_point(bind: str) -> Path:
    """Return the target of `[-]SOURCE[:TARGET[:OPTIONS]]`."""
    source, *rest = bind.removeprefix("-").split(":")
    return Path(rest[0] if rest else source)


def _owner_of(data_dir: Path) -> str:
    """Return the owner of `data_dir`, or "" if unknown.

    The owner counts as the broker's user when no systemd unit names a user, as in a container.
    """
    with suppress(OSError, KeyError):
        return data_dir.owner()
    return ""


def _account_of(user: str) -> pwd.struct_passwd | None:
    with suppress(KeyError):
        return pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)
    return None


def _gids_of(groups: list[str]) -> list[int]:
    gids = []
    for group in groups:
        with suppress(KeyError):
            gids.append(int(group) if group.isdecimal() else grp.getgrnam(group).gr_gid)
    return gids
