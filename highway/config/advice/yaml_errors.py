"""Explains syntax errors in YAML.

PyYAML stops at the first error. The most common errors (a tab, a value that begins with a reserved character, a `#`
that hides the rest of a line) are also corrected in memory, so that the rest of the file can be checked. The corrected
text never takes effect, because the original error is still reported.
"""

import re

import yaml

from highway.config.problems import hide_named_secret, is_secret_name

MISSING_SPACE = "a space is missing after the ':' of `{0}:`; write `{0}: ...`"
MISSING_COLON = "a ':' is missing after `{0}`; write `{0}: ...`"
MISSING_TOPIC = "a topic filter needs a key before it; a topic entry begins like `- topic: cold/+`"
NO_COMMA = "a number can't have a comma: write 7.5 for a fraction, and 1000 for a thousand"

# How many characters before an error to search for its cause. An unrelated file may have megabytes on one line.
_NEARBY = 4000
_KEY_WITHOUT_SPACE = re.compile(r"^[ -]*([a-z_]+):(?=[^\s])(?!//)", re.MULTILINE)
_NO_BREAK_SPACE = re.compile(r"^[ -]*(?:\w+:)?\xa0", re.MULTILINE)
_KEY = re.compile(r"(\w{1,64})[\"']?:")
_SHOWN_LENGTH = 40

# Matches a `#` where a value should begin, as in `key: #` or `[#`. YAML reads the rest of the line as a comment.
_SWALLOWING_COMMENT = re.compile(r"(?::[ ]+|\[[ ]*)(#)")

# Matches an unquoted value, which may contain the placeholders of claims, such as %{customer}.
_VALUE = re.compile(r"(?:%\{[^{}\s]*\}|(?! +#| *$)[^\t\r\n,\]}])*", re.MULTILINE)
_COMPARISON = re.compile(r">=? ?-?[0-9]")
_BRACKET_IN_VALUE = re.compile(r"(?<=[\w/.-])(\{[\w$.]+\}|\[[0-9]+\])")  # as in plc/{id} and axles[0]
_KEY_BEFORE_BRACE = re.compile(r"[- ]*(\w+) *[{\[]")
_SECOND_KEY = re.compile(r": (.*[ ,])?\(?[a-z_]{2,}$")
_FOREIGN_COMMENT = re.compile(r" (//|;)|\w# ")

# Patterns of malformed lines, with their explanations. YAML joins such a line to the next, and reports the error there.
_WRONG_LINES = {
    re.compile(r"-[a-z_]+:"): "a space is missing after the '-'",
    re.compile(r"[\u2010-\u2015\u2022\u2212]"): "a list item begins with a plain '-', and this is another character",
    re.compile(r"//|;|--\s"): "a comment begins with '#' in YAML",
    re.compile(r"[- ]*\w+\uff1a"): "this line has a full-width colon (U+FF1A); write ': '",
    re.compile(r"(?!.*:(\s|$))[- ]*\w"): "a key without a ':' after it; write `KEY: VALUE`",
}
# Matches a list item that lacks `topic:` before its filter, such as `- cold/+`, followed by a key on the next line.
_FILTER_ABOVE_KEY = re.compile(r"^( *)- [^\s:/]*/[^\s:]*(?: +#.*| *\r?)\n\1  \w*\Z", re.MULTILINE)
_OPEN_QUOTE = re.compile(r"""^[^#"'\n]*[:,\[-] *(["'])(?:(?!\1).)*\n""", re.MULTILINE)

_TOO_DEEP = (
    "the key above has a value, so nothing can be indented below it: check the indentation of both lines, "
    "or add a missing parent line, such as `fields:` or `alarm:`"
)
_BACKSLASH = "a backslash begins an escape inside double quotes; use single quotes"

# Maps a substring of PyYAML's or libyaml's error message to our explanation.
_EXPLANATIONS = {
    "mapping values are not allowed": "there is a ':' where none can be: check the indentation of this line and the "
    "line above, or put the value in quotes",
    "could not find expected ':'": "a key without a ':' after it",
    "expected <block end>": "the indentation doesn't fit the lines above, or a quoted value goes on after its quote",
    "expected key": "the indentation doesn't fit the lines above, or a quoted value goes on after its quote",
    "expected '-'": "the indentation doesn't fit the lines above",
    "<document start>": "this doesn't fit the first line, which needs a ':' and no leading spaces",
    "unknown escape": _BACKSLASH,
    "hexdecimal": _BACKSLASH,  # libyaml's spelling
    "hexadecimal": _BACKSLASH,
    "while scanning a quoted scalar": "a quote is never closed",
    "node content": "a '{' or '[' above is never closed, or a value is missing",
    "while parsing a flow mapping": "a '}' or ',' is missing",
    "while parsing a flow sequence": "a ']' or ',' is missing",
    "sequence entries are not allowed": "there is a list item ('-') where none can be; begin a list on a new line, "
    "and write a negative number without a space",
    "while scanning a block scalar": "a value can't begin with '>' or '|' in YAML; write a limit as `above: 7`, and "
    "put a text in quotes",
    "found another document": "a second document begins here (`---`); one file holds one document",
}


def diagnose(text: str, error: yaml.YAMLError) -> tuple[int, str, str | None]:
    """Return (index of the syntax error in `text`, explanation, corrected text or None)."""
    if isinstance(error, yaml.reader.ReaderError):
        at = len(text.partition(chr(error.character))[0])
        return at, f"the control character U+{error.character:04X} can't be in YAML", None
    assert isinstance(error, yaml.MarkedYAMLError)
    problem, context = error.problem or "", error.context or ""
    is_reserved = "cannot start any token" in problem or "undefined alias" in problem
    mark = error.problem_mark
    if context.startswith(("while scanning an alias", "while scanning an anchor")):
        mark, is_reserved = error.context_mark, True
    assert mark is not None
    at = mark.index
    start = max(0, at - _NEARBY)
    if text[at : at + 1] == "\t":
        return at, "a tab is used for indentation; YAML allows only spaces there", _without_tab(text, at)
    if text.startswith("```", at):
        return at, "``` marks code in Markdown; remove these lines", None
    if is_reserved:
        found = _VALUE.match(text, at, at + _SHOWN_LENGTH)
        value = found[0] if found else ""
        explanation = f'a value can\'t begin with {text[at]!r} in YAML; put it in quotes: "{value}"'
        if _COMPARISON.match(value):
            explanation = _EXPLANATIONS["while scanning a block scalar"]
        if may_be_secret(text[start:at], value):
            explanation = "a value can't begin with this character in YAML; put it in quotes"
        return at, explanation, f"{text[:at]}_{text[at + 1 :]}"
    if "flow" in context and (comment := _swallowing_comment(text[start:at])) is not None:
        comment += start
        explanation = "'#' starts a comment in YAML, and the rest of the line is lost; put it in quotes: \"#\""
        return comment, explanation, f"{text[:comment]}_{text[comment + 1 :]}"
    if "flow" in context and text[at - 1 : at + 1] == "${":
        return at - 1, 'inside {...} and [...], a value with a variable needs quotes: "${NAME}"', None
    if "':'" in problem or "mapping values" in problem or "document start" in problem or "block" in context:
        if space := _NO_BREAK_SPACE.search(text, start, at):
            explanation = "this is a no-break space (U+00A0), as web pages have them; replace each by an ordinary space"
            return space.end() - 1, explanation, text.replace("\xa0", " ")
        for key in _KEY_WITHOUT_SPACE.finditer(text, start, at):
            # `- host:1883` is a valid list item, so blame a list item only if the error is on the next line.
            if "-" not in key[0] or text.count("\n", key.end(), at) == 1:
                return key.start(1), MISSING_SPACE.format(key[1]), f"{text[: key.end()]} {text[key.end() :]}"
    item = _FILTER_ABOVE_KEY.search(text, start, at)
    at, explanation = (item.end(1), MISSING_TOPIC) if item else _find_cause(text, at, error)
    return at, f"{explanation} (nothing after this was read)", None


def _find_cause(text: str, at: int, error: yaml.MarkedYAMLError) -> tuple[int, str]:
    """Return (index, explanation) of an error's cause, which may be lines before `at`, where YAML noticed it."""
    problem, context = error.problem or "", error.context or ""
    said = f"{context} {problem}"
    explanation = next((ours for theirs, ours in _EXPLANATIONS.items() if theirs in said), problem or context)
    began = at if error.context_mark is None else error.context_mark.index
    if context and (quote := _OPEN_QUOTE.search(text, max(0, at - _NEARBY), at)):
        return quote.start(1), "a quote is never closed"
    if "expected ':'" in problem:
        return _wrong_line(text, began) or (began, explanation)
    before = text[max(0, at - _NEARBY) : at].rpartition("\n")[2]
    if text.startswith(":", at) and _SECOND_KEY.search(before) and ("(" in before or "flow" not in context):
        return (
            at,
            "a second key on one line needs braces, as in `alarm: {above: 7, for: 10m}`; a text with ': ' needs quotes",
        )
    if "flow" in context and text.startswith("%{", at - 1):
        return at - 1, 'inside {...} and [...], a value with a claim needs quotes, as in "c/%{customer}/#"'
    if "flow" in context and _BRACKET_IN_VALUE.match(text, at):
        return at, f"inside {{...}} and [...], a value with {text[at]!r} needs quotes"
    if text.startswith(",", at) and before.rstrip().endswith(","):
        return at, "there are two commas; remove one"
    if "mapping values" in problem:
        is_first_key = ":" not in before
        return _wrong_line(text, _line_above(text, at)) or (at, _TOO_DEEP if is_first_key else explanation)
    if "expected '-'" in problem and text.startswith("-", at):
        return _wrong_line(text, at) or (at, explanation)
    if "block" in context and text.startswith(("}", "]", ","), at):
        if key := _KEY_BEFORE_BRACE.match(before):
            return at, MISSING_COLON.format(key[1])
        return at, f"this {text[at]!r} is outside of any {{...}} or [...]; remove it"
    if context.endswith(("flow mapping", "flow sequence")) and text.find("\n", began, at) >= 0:
        line = text.count("\n", 0, began) + 1
        return at, f"{explanation} after the {text[began]!r} in line {line}"
    return at, explanation


def _line_above(text: str, at: int) -> int:
    """Return the index of the first non-blank character of the nearest non-empty line above index `at`."""
    above = text[: text.rfind("\n", 0, at) + 1].rstrip()
    return len(above) - len(above.rpartition("\n")[2].lstrip())


def _wrong_line(text: str, start: int) -> tuple[int, str] | None:
    line = text[start : start + _NEARBY].partition("\n")[0]
    return next(((start, why) for pattern, why in _WRONG_LINES.items() if pattern.match(line)), None)


def comment_mistake(value: str) -> str:
    """Return an explanation if the end of a value was probably meant as a comment, or ""."""
    return "only a '#' after a space begins a comment in YAML" if _FOREIGN_COMMENT.search(value) else ""


def may_be_secret(before: str, value: str) -> bool:
    """Return whether a value must not be shown, judging by its form and by the last key in the text `before`."""
    return hide_named_secret(value) != value or any(map(is_secret_name, _KEY.findall(before[-_NEARBY:])[-1:]))


def _without_tab(text: str, at: int) -> str:
    """Return `text` with the tabs at index `at` replaced by spaces, guessing the indentation from the line above."""
    before, rest = text[:at].rstrip(" \t"), text[at:].lstrip(" \t")
    for line in reversed(before[-_NEARBY:].splitlines()):
        content = line.split(" #")[0].rstrip()
        if content.strip() and not content.lstrip().startswith("#"):
            indent = len(content) - len(content.lstrip()) + (2 if content.endswith(":") else 0)
            return before + " " * indent + rest
    return before + rest


def _swallowing_comment(text: str) -> int | None:
    """Return the index of the last `#` that starts a comment in place of a value inside `{...}` or `[...]`, or None."""
    for comment in reversed(list(_SWALLOWING_COMMENT.finditer(text))):
        at = comment.start(1)
        head = text[text.rfind("\n", 0, at) + 1 : at]
        if head.count("{") + head.count("[") > head.count("}") + head.count("]"):
            return at
    return None
