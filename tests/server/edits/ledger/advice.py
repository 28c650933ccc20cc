"""Read what the broker tells the operator about an edit, as an operator would."""

import re
import shlex
from typing import NamedTuple

from tests.server.edits.ledger.site import expect

ALLOW_TRIM = "--allow-trim"
UNKNOWN_HEIR = "NEW_NAME"


class Advice(NamedTuple):
    node: object  # which has given the advice
    text: str
    words: tuple  # of the first command that reloads, without `highway`

    @classmethod
    def in_text(cls, node, text):
        """Return None if the text has no such command."""
        commands = re.findall(r"`highway (reload\b[^`]*)`", text)
        return cls(node, text, tuple(shlex.split(commands[0]))) if commands else None

    @classmethod
    def of_refusal(cls, node, text):
        advice = cls.in_text(node, text)
        expect(advice, "told: a refusal names no command", text)
        return advice

    def names(self, name):
        return bool(re.search(rf"(?<![\w/]){re.escape(name)}(?![\w/])", self.text))

    @property
    def renames(self):
        return [tuple(self.words[at + 1 : at + 3]) for at, word in enumerate(self.words) if word == "--rename"]

    def completed(self, heirs):
        """Return the advice with each NEW_NAME filled in. A reader without an heir can only be given up."""
        if UNKNOWN_HEIR not in self.words:
            return self
        pairs = [(old, heirs.get(old) if new == UNKNOWN_HEIR else new) for old, new in self.renames]
        needs_trim = ALLOW_TRIM in self.words or not all(new for _, new in pairs)
        return self._replace(words=reload_words([pair for pair in pairs if pair[1]], allows_trim=needs_trim))


def reload_words(renames, *, allows_trim):
    words = [word for pair in renames for word in ("--rename", *pair)]
    return ("reload", *words, *[ALLOW_TRIM] * allows_trim)


def advice_in_status(node):
    """Return one `Advice` for each command in the health problems, with the texts of all problems that have it."""
    texts = {}
    for problem in node.get("status")["attention"]:
        if problem["kind"] in ("topics", "history") and (advice := Advice.in_text(node, problem["text"])):
            texts.setdefault(advice.words, []).append(advice.text)
    return [Advice(node, " | ".join(texts[words]), words) for words in texts]
