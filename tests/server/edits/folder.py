"""An operator's configuration folder, and the random edits that it gets: valid, mistyped, cut off and undone ones.

Its files can also become unavailable for a while, which is no edit.
"""

import copy
import hashlib
import json
from contextlib import contextmanager
from typing import NamedTuple

from tests.server.edits.sections import EDITED, TOKENS, Choices, first_drop_in, first_tree

MAIN = "highway.yaml"
DROP_IN_FOLDER = "conf.d"
DROP_INS = ("conf.d/1.yaml", "conf.d/2.yaml")
NAMED_FILES = tuple(f"{name}.{kind}" for name in ("one", "two") for kind in ("pem", "passwd", "token", "crl"))
_PRIVATE = 0o600
_OPEN_TO_ALL = 0o644


class _Before(NamedTuple):
    """What undoes an edit."""

    name: str
    content: str | None
    mode: int
    trees: dict


class Folder:
    """Each edit changes one file, and may leave the configuration invalid."""

    def __init__(self, path, rng, keys, *, watch, storage):
        self.path = path
        self.main = path / MAIN
        self._rng = rng
        self._keys = keys
        self._choices = Choices(rng)
        self._undoable = []
        self._last_yaml = MAIN
        self._versions = 0
        # Each seed prefers a few sections, so that edits of one section meet each other.
        self._weights = [section.weight * rng.choice([1, 1, 8]) for section in EDITED.values()]
        self._trees = {MAIN: first_tree(self._choices, watch, storage)}
        (path / "versions").mkdir(parents=True)
        if rng.random() < 0.75:
            (path / "disk").mkdir()
            (path / DROP_IN_FOLDER).symlink_to("disk")
        else:
            (path / DROP_IN_FOLDER).mkdir()
        (path / "ca.pem").write_text(keys.authority)
        for name in NAMED_FILES:
            if name.startswith("one") or rng.random() < 0.5 or self._is_named(name):
                self._write(name, self._content_for(name))
        if rng.random() < 0.5:
            self._trees[DROP_INS[0]] = first_drop_in(self._choices)
        for name, tree in self._trees.items():
            self._write(name, json.dumps(tree))

    def edit(self, *, is_failing, is_watched):
        """Make one edit, and describe it. After an error, an operator tends to go back, or to correct the file."""
        missing = [name for name in NAMED_FILES if self._is_named(name) and not (self.path / name).exists()]
        roll = self._rng.random()
        if self._undoable and roll < (0.4 if is_failing else 0.05):
            name, content, mode, self._trees = self._undoable.pop()
            return f"undo in {name} ({self._write(name, content, mode, is_watched=is_watched)})"
        trees = copy.deepcopy(self._trees)
        if is_failing and missing:
            name = self._rng.choice(missing)
            what, content, mode = "create", self._content_for(name), self._rng.choice([_PRIVATE] * 3 + [_OPEN_TO_ALL])
        elif is_failing and (opened := [name for name in NAMED_FILES if self._mode_of(name) == _OPEN_TO_ALL]):
            for name in opened:
                (self.path / name).chmod(_PRIVATE)
            return f"chmod o-rwx {' '.join(opened)}"
        elif not is_failing and roll > 0.75:
            name, what, content, mode = self._edit_named_file()
        else:
            name = self._last_yaml if is_failing else self._rng.choice([MAIN] * 3 + list(DROP_INS))
            what, content = self._edit_yaml(name)
            mode = _PRIVATE
        file = self.path / name
        self._undoable.append(_Before(name, file.read_text() if file.exists() else None, self._mode_of(name), trees))
        return f"{name}: {what} ({self._write(name, content, mode, is_watched=is_watched)})"

    @contextmanager
    def damaged(self):
        """Make the drop-ins' folder or a file unavailable during the block. Yield its name, and what has happened."""
        if (self.path / DROP_IN_FOLDER).is_symlink() and self._rng.random() < 0.4:
            (self.path / "disk").rename(self.path / "unmounted")
            yield DROP_IN_FOLDER, "a broken link"
            (self.path / "unmounted").rename(self.path / "disk")
            return
        names = [MAIN, *DROP_INS, *filter(self._is_named, NAMED_FILES)]
        name = self._rng.choice([name for name in names if (self.path / name).exists()])
        content, mode = (self.path / name).read_text(), self._mode_of(name)
        target = self._new_version()
        # Permissions can't keep root from reading, so the unreadable files are links to themselves or to a folder.
        links = {"a broken link": target, "a loop of links": self.path / name, "a folder": target.parent}
        # A deleted drop-in would be an edit.
        what = self._rng.choice([*links] if name in DROP_INS else [*links, "missing"])
        if what == "missing":
            self._write(name, None)
        else:
            self._link(name, links[what])
        yield name, what
        if what == "a broken link":
            self._stored(content, mode).replace(target)
        else:
            self._write(name, content, mode)

    def start_with(self, *, http, listeners):
        """Replace random parts of the first configuration."""
        self._write(DROP_INS[0], None)
        tree = self._trees[MAIN]
        tree["http"] = http
        tree["auth"].pop("plugins", None)
        tree["listeners"] |= listeners
        self._write(MAIN, json.dumps(tree))

    def edit_section(self, section):
        """Write the first configuration again, with a random edit of one section."""
        tree = copy.deepcopy(self._trees[MAIN])
        EDITED[section].edit(tree, self._choices)
        self._write(MAIN, json.dumps(tree))

    def tidy_up(self):
        """Delete the files that the configuration no longer names, and return their names."""
        unused = [name for name in NAMED_FILES if not self._is_named(name) and (self.path / name).exists()]
        for name in unused:
            self._write(name, None)
        return unused

    def _edit_named_file(self):
        name = self._rng.choice([name for name in NAMED_FILES if self._is_named(name)] or NAMED_FILES)
        content = self._content_for(name)
        outcomes = [
            ("renew", content, _PRIVATE),
            ("delete", None, _PRIVATE),
            ("cut off", content[: len(content) // 3], _PRIVATE),
            ("open to all", content, _OPEN_TO_ALL),
        ]
        return name, *self._rng.choices(outcomes, [6, 1, 1, 1])[0]

    def _edit_yaml(self, name):
        self._last_yaml = name
        is_removable = name != MAIN and name in self._trees
        tree = self._trees.setdefault(name, {})
        what = None
        while what is None:
            (section,) = self._rng.choices(list(EDITED.values()), self._weights)
            what = section.edit(tree, self._choices)
        content = json.dumps(tree)
        roll = self._rng.random()
        if roll < 0.05:
            return f"cut off: {what}", content[:-5]
        if roll < (0.12 if name == MAIN else 0.3):
            return f"mistype: {what}", json.dumps(tree | {"limitz": 1})
        if is_removable and roll > 0.6:
            del self._trees[name]
            return self._rng.choice([("delete", None), ("comment out", f"# {content}\n")])
        return what, content

    def commented_out(self):
        """Return the drop-ins that have only a comment."""
        files = (self.path / name for name in DROP_INS)
        return [file for file in files if file.is_file() and file.read_text().startswith("#")]

    def _is_named(self, name):
        return name in json.dumps(self._trees)

    def _mode_of(self, name):
        file = self.path / name
        return file.stat().st_mode & 0o777 if file.exists() else _PRIVATE

    def _content_for(self, name):
        kind = name.partition(".")[2]
        if kind != "passwd":
            return self._rng.choice({"pem": self._keys.servers, "token": TOKENS, "crl": self._keys.revocations}[kind])
        users = ["alice", "bob"] if self._rng.random() < 0.75 else ["bob"]
        digest = hashlib.sha256(b"salt" + self._rng.choice([b"one", b"two"])).hexdigest()
        return "".join(f"{user}:SHA256$prefix$salt${digest}\n" for user in users)

    def _write(self, name, content, mode=_PRIVATE, *, is_watched=True):
        """Write or delete a file in one of the ways that tools do, and return the way."""
        file = self.path / name
        if content is None:
            file.unlink(missing_ok=True)
            return "unlink"
        way = self._rng.choice(["rename", "swap a link", "in place"])
        # On a busy machine, a file that is written in place can stay empty for longer than the test's `reload.watch`.
        if way == "in place" and not is_watched:
            file.write_text(content)
            file.chmod(mode)
            return way
        version = self._stored(content, mode)
        if way != "swap a link":
            version.replace(file)
            return "rename"
        self._link(name, version)
        return way

    def _new_version(self):
        self._versions += 1
        return self.path / "versions" / str(self._versions)

    def _stored(self, content, mode):
        version = self._new_version()
        version.write_text(content)
        version.chmod(mode)
        return version

    def _link(self, name, target):
        link = self._new_version()
        link.symlink_to(target)
        link.replace(self.path / name)
