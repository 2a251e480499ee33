"""Pure functions that embed untrusted text in a prompt safely.

The text cannot hide content, escape its fence or imitate the closing delimiter. There are three
independent defenses:

- The fence carries a tag that the text does not contain.
- Every line starts with a marker (spotlighting, arXiv:2403.14720).
- Runs of brackets that resemble a fence, in any script, are broken up.

Invisible characters are written as code points, because the verifier must see everything that a
later step or a human would receive.
"""

import functools
import hashlib
import re
import unicodedata
from collections.abc import Callable, Iterable

LINE_MARK = "| "

_BREAKS = frozenset("\r\v\f\x1c\x1d\x1e\x85\u2028\u2029")
_HIDDEN_CATEGORIES = frozenset({"Cc", "Cf", "Cn", "Co", "Cs", "Zl", "Zp"})
# Characters that render as blank, although Unicode classifies them as letters, marks or symbols.
_BLANK = re.compile(
    "[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef]"
)
# Joiners and variation selectors, which Indic scripts, Persian and emoji need.
_JOINERS = re.compile("[\u200c\u200d\ufe0e\ufe0f]")

# Characters that look like one, two or three angle brackets.
_OPENING = {1: "\u2329❬˱⦑⦓⋖⪦︿⮜<≮＜﹤‹⟨〈〈❮❰˂ᐸ⧼\U0001d236", 2: "︽«≪《⟪⪡", 3: "⋘⫷"}
_CLOSING = {1: "\u232a❭˲⦒⦔⋗⪧﹀⮞➤>≯＞﹥›⟩〉〉❯❱˃ᐳ⧽\U0001d237\U00016f3f", 2: "︾»≫》⟫⪢", 3: "⋙⫸"}
_WEIGHT = {
    char: weight
    for kind in (_OPENING, _CLOSING)
    for weight, chars in kind.items()
    for char in chars
}
_GAP = "[ \\t\u00a0\u0300-\u036f\u2000-\u200a\u202f\u205f\u20d0-\u20ff\u3000\ufe20-\ufe2f]*"
_LOOKALIKES = re.compile(
    "|".join(
        f"[{chars}](?:{_GAP}[{chars}])*"
        for chars in ("".join(_OPENING.values()), "".join(_CLOSING.values()))
    )
)
_FENCE_WEIGHT = 3
_TAG_CHARS = 16


def visible(text: str) -> str:
    r"""Replace hidden characters and fence-like brackets with their code points.

    The replacements look like ``[U+200B]`` or ``[U+200B x12]``. Line endings become newlines.
    Joiners that Persian, Hindi or emoji need are kept.

    >>> visible("a\u200bb >>> c")
    'a[U+200B]b >>[U+003E] c'
    """
    return _LOOKALIKES.sub(
        _escape_brackets, replace_hidden(text.replace("\r\n", "\n"), format_code_point)
    )


def replace_hidden(text: str, code: Callable[[str, int], str]) -> str:
    """Replace each run of a hidden character with ``code(character, run_length)``.

    Hidden characters are control and direction characters, blanks other than spaces, and joiners
    that no script or emoji needs.
    """
    if text.isascii() and text.isprintable():
        return text
    text = _JOINERS.sub(
        lambda found: found.group() if _is_needed(found) else code(found.group(), 1), text
    )
    hidden = "".join(sorted(char for char in set(text) if _is_hidden(char)))
    return (
        re.sub(
            f"([{re.escape(hidden)}])\\1*", lambda run: code(run.group(1), len(run.group())), text
        )
        if hidden
        else text
    )


def format_code_point(char: str, times: int = 1) -> str:
    """Format a character as its code point, adding a newline if it is a line break."""
    code = f"[U+{ord(char):04X}]" if times == 1 else f"[U+{ord(char):04X} x{times}]"
    return code + ("\n" if char in _BREAKS else "")


def mark_untrusted(text: str) -> str:
    """Mark each line of a text as untrusted. The text must have been sanitized with `visible`."""
    return "\n".join([LINE_MARK + line for line in text.split("\n")])


class Fence:
    """The delimiters around a prompt's untrusted texts, with a tag that no text contains.

    The texts must have been sanitized with `visible`.
    """

    def __init__(self, texts: Iterable[str]) -> None:
        whole = "\n".join(texts)
        folded = whole.casefold()
        number = 0
        self.tag = ""
        while not self.tag or self.tag in folded:
            self.tag = hashlib.sha256(f"{number}\n{whole}".encode("utf-8", "replace")).hexdigest()[
                :_TAG_CHARS
            ]
            number += 1

    def block(self, title: str, text: str) -> str:
        """Return `text` between delimiters, under a trusted `title`."""
        return f"<<<{self.tag} {title}\n{mark_untrusted(text)}\n{self.tag}>>>"


@functools.lru_cache(maxsize=4_096)
def _is_hidden(char: str) -> bool:
    # Unnecessary joiners have already been replaced.
    if char in "\t\n" or _JOINERS.match(char):
        return False
    return unicodedata.category(char) in _HIDDEN_CATEGORIES or bool(_BLANK.match(char))


def _is_needed(found: re.Match[str]) -> bool:
    """Return whether the script or emoji around an invisible joiner character needs it."""
    text = found.string
    at = found.start()
    char = found.group()
    before = text[at - 1 : at]
    after = text[at + 1 : at + 2]
    if char in "\ufe0e\ufe0f":  # variation selectors choose how a symbol is displayed
        return _is_symbol(before) or after == "\u20e3"
    if before in ("\ufe0e", "\ufe0f"):
        before = text[at - 2 : at - 1]
    return (_is_symbol(before) and _is_symbol(after)) or (
        _is_joined_letter(before) and _is_joined_letter(after)
    )


def _is_symbol(char: str) -> bool:
    return (
        bool(char)
        and not char.isascii()
        and char not in _WEIGHT
        and unicodedata.category(char) in ("So", "Sk", "Sm")
    )


def _is_joined_letter(char: str) -> bool:
    return (
        bool(char)
        and not char.isascii()
        and char not in _WEIGHT
        and unicodedata.category(char)[0] in "LM"
        and not _BLANK.match(char)
    )


def _escape_brackets(run: re.Match[str]) -> str:
    """Escape enough brackets of a run that no three consecutive brackets remain."""
    pieces = []
    weight = 0
    for char in run.group():
        weight += _WEIGHT.get(char, 0)
        if weight >= _FENCE_WEIGHT and char in _WEIGHT:
            pieces.append(format_code_point(char))
            weight = 0
        else:
            pieces.append(char)
    return "".join(pieces)
