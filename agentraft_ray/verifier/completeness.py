"""A deterministic verifier that checks for required sections, keys and values."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from decimal import Decimal
from typing import Any

from agentraft_ray._util.extras import require_extra
from agentraft_ray._values.content import fields_of, normalised, render, structured
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import ErrorType, VerificationResult
from agentraft_ray.verifier.base import (
    Verifier,
    VerifyInput,
    answer_of,
    is_empty,
    nonblocking,
    settable,
)
from agentraft_ray.verifier.grounding._mentions import ignoring_decimal_errors, mentions
from agentraft_ray.verifier.grounding._names import has_person
from agentraft_ray.verifier.grounding._sources import Sources
from agentraft_ray.verifier.grounding._support import Support

__all__ = ["CompletenessVerifier", "sections_of"]

Wanted = Iterable[Any] | Callable[[VerifyInput], Any] | None

_HASHES = re.compile(r"[ ]{0,3}(#{1,6})[ \t]")
_HTML_HEADING = re.compile(r"<h([1-6])\b.*</h\1>", re.IGNORECASE)
_TAG = re.compile(r"<[^<>]+>")
_BOLD = re.compile(r"\*\*[^*]+\*\*:?\Z")
_UNDERLINE = re.compile(r"^[ ]{0,3}(=+|-{2,})[ \t]*$")
_BULLET = re.compile(r"^[ ]{0,3}[-*+][ \t]")
_LABEL = re.compile(
    r"^[ ]{0,3}(?:[-*][ ])?\**(?P<title>[^\W\d_][^:\n*]{0,60})\**:\**[ \t]+(?P<text>\S.*)"
)
# Matches a label that ends in bold markup or a dash instead of a colon.
_LEAD = re.compile(
    r"^[ ]{0,3}(?:[-*][ ])?\**(?P<title>[^\W\d_][^:\n*–—]{0,60}?)(?:\*\*| [–—-])[ \t]+\S"
)
_LEGAL_FORM = re.compile(
    r",? (?:Ltd|GmbH|Inc|AG|SE|SAS?|SARL|S\.?[Rr]\.?[Ll]|S\.?p\.?A|LLC|plc|BV|KG|Corp)\b.*"
)
# Matches the page number after a title in a table of contents, such as "page 3".
_PAGE = re.compile(r"[\W_]*(?:[^\W\d_]{1,6}[ .]{1,3})?\d{1,4}\s*")
_NUMBERING = re.compile(r"^(?:\d+(?:\.\d+)*[.)]?|[ivx]+\.|[a-z]\))\s+", re.IGNORECASE)
_SYMBOLS = re.compile(r"^[\W_]+")
_BOLD_LEVEL = 7
_MAX_TITLE_CHARS = 200
_MAX_TITLE_WORDS = 6
# Placeholders that stand for a missing value.
_PLACEHOLDER = re.compile(
    r"[-–—.…]+|to-?do(?::.*)?|to be (?:written|added|completed|determined|done|filled in|defined|"
    r"confirmed)(?: later)?|coming soon|placeholder|lorem ipsum\b.*|[\[<](?:insert|add|describe|"
    r"your|list|enter|write) [^\]>]*[\]>]|\{\{[^{}]*\}\}|folgt|à compléter|n/?a|null|undefined|"
    r"unknown|tb[ad]|\?+|not (?:available|specified|provided|given|stated|found|known)|k\. ?a\.|"
    r"unbekannt|nicht angegeben|inconnue?|non (?:précisée?|spécifiée?|specificat[oa]|disponibile)|"
    r"no (?:disponible|especificad[oa]|consta)|desconocid[oa]|不明|未知",
    re.IGNORECASE,
)
# In the next two patterns, every alternative starts with a literal, so that `re` can skip ahead.
# With "^" instead, a pass over the largest output holds the GIL for almost half a second.
_COMMENT = re.compile(
    r"<!--.*?(?:-->|\Z)|\[(?<![^\n]\[)(?://|comment)\]: *(?:#|<>)[^\n]*", re.DOTALL
)
_BLANK_MARKUP = re.compile(r"</?(?:p|br|ul|ol|li|div|span|hr|em|i|b|section|body|html) ?/?>|&nbsp;")
_LINE_MARKER = re.compile(r"^\s*(?:[-*+>]|\d+[.)])(?=\s|\Z)")
_FENCE = re.compile(r"^ {0,3}(?:`{3,}|~{3,}) ?(\w*)[ \t\r]*$", re.MULTILINE)


class CompletenessVerifier(Verifier):
    """A verifier that rejects an output as INCOMPLETE if a required part is missing.

    It checks presence, not quality, and its hint names the missing parts. Each requirement is a
    list, or a function that takes the request and returns a list. All except `keys` need the extra
    ``grounding``.

    Args:
        required: For structured outputs, dotted keys that must have a value. For text, headings
            that must have content, or else phrases that must appear.
        sections: Headings that must have content below them.
        keys: Dotted keys that must have a value. None, blank text and "N/A" count as missing, but 0
            and False do not.
        values: Values that must appear in the output. Numbers match by value and sign, text as
            whole words, and personal names also by title and surname.
        version: Part of the verifier's identity. Change it when a function in the other arguments
            changes.

    Raises:
        InvalidConfig: No requirement is given.
    """

    def __init__(
        self,
        required: Wanted = None,
        *,
        sections: Wanted = None,
        keys: Wanted = None,
        values: Wanted = None,
        version: str = "",
    ) -> None:
        requirements = {"required": required, "section": sections, "key": keys, "value": values}
        self._wanted = {
            kind: _kept(wanted) for kind, wanted in requirements.items() if wanted is not None
        }
        self._version = version
        if not self._wanted:
            raise InvalidConfig(
                "CompletenessVerifier requires at least one of required=, sections=, keys= or "
                "values=."
            )
        if self._wanted.keys() != {"key"}:
            require_extra("CompletenessVerifier with required=, sections= or values=", "grounding")

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts."""
        return "completeness"

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings."""
        listed = {
            kind: "fn" if callable(wanted) else list(wanted)
            for kind, wanted in self._wanted.items()
        }
        return f"completeness({listed}, version={self._version!r})"

    def uses_model(self, criticality: Criticality) -> bool:
        """Return False, because this verifier uses only fixed rules."""
        return False

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Reject the output if a required section, key or value is missing."""
        if request.is_unexpectedly_empty:
            return self._reject(["all content (the output is empty)"])
        output = structured(request.output)
        missing: list[str] = []
        for kind, wanted in self._wanted.items():
            items = _listed(await answer_of(wanted, request)) if callable(wanted) else wanted
            missing.extend(_missing(kind, items, output))
        if missing:
            return self._reject(missing)
        return VerificationResult.ok(reasoning="nothing required is missing", verifier=self.name)

    def _reject(self, missing: list[str]) -> VerificationResult:
        named = "; ".join(missing)
        return VerificationResult.fail(
            ErrorType.INCOMPLETE,
            hint=f"The output is incomplete. Add what is missing: {named}.",
            reasoning=f"missing: {named}",
            verifier=self.name,
            evidence=tuple(missing),
            is_fact=True,
        )


def _kept(wanted: Any) -> Any:
    return wanted if callable(wanted) else tuple(_listed(wanted))


def _listed(wanted: Any) -> Sequence[Any]:
    return (wanted,) if isinstance(wanted, (str, int, float)) else tuple(wanted)


def _missing(kind: str, items: Sequence[Any], output: Any) -> Iterator[str]:
    is_data = isinstance(output, (list, tuple)) or fields_of(output) is not None
    if kind == "key" or (kind == "required" and is_data):
        yield from (f"key {item}" for item in items if not _filled(output, str(item)))
        return
    text = render(output)
    if kind == "value":
        sources = Sources([_COMMENT.sub("", output) if isinstance(output, str) else output])
        yield from (f"value {item}" for item in items if not _repeated(item, sources))
        return
    sections = sections_of(text, map(str, items))
    sources = Sources([_COMMENT.sub("", text)])
    for item in items:
        filled = _section(_title(str(item)), sections)
        if filled is None and not (kind == "required" and sources.has_phrase(str(item))):
            yield f"section {item}" if kind == "section" else str(item)
        elif filled is False:
            yield f"section {item} (present but empty)"


def _section(title: str, sections: Mapping[str, bool]) -> bool | None:
    """Return whether a section has content, or None if it is missing.

    Longer titles match too, such as "Executive Summary" for "Summary".
    """
    if title in sections:
        return sections[title]
    wanted = set(title.split())
    longer = [
        filled
        for heading, filled in sections.items()
        if wanted <= set(heading.split()[:_MAX_TITLE_WORDS])
    ]
    return any(longer) if longer else None


@ignoring_decimal_errors
def _repeated(item: Any, sources: Sources) -> bool:
    if isinstance(item, (int, float, Decimal)) and not isinstance(item, bool):
        return sources.has_whole(item)
    text = str(item).strip()
    stated = next(mentions(text), None)
    return (
        sources.has_phrase(_LEGAL_FORM.sub("", text))
        or has_person(text, sources)
        or (stated is not None and stated.text == text and sources.support(stated) is Support.FULL)
    )


def _filled(output: Any, path: str) -> bool:
    """Return whether a dotted path has a value. A key that contains dots is tried first."""
    fields = fields_of(output)
    if fields is not None and path in fields:
        return _has_content(fields[path])
    head, _, rest = path.partition(".")
    if fields is not None:
        return bool(rest) and head in fields and _filled(fields[head], rest)
    if isinstance(output, (list, tuple)) and output:
        if head.isdecimal():
            return int(head) < len(output) and (
                _filled(output[int(head)], rest) if rest else _has_content(output[int(head)])
            )
        return all(fields_of(item) is not None and _filled(item, path) for item in output)
    return False


def _has_content(value: Any) -> bool:
    return not is_empty(value) and not (isinstance(value, str) and _is_placeholder(value))


def _is_placeholder(text: str) -> bool:
    """Return whether a line or field is only markup or a placeholder such as "N/A"."""
    text = _BLANK_MARKUP.sub("", _LINE_MARKER.sub("", text)).strip()
    return not text or any(
        _PLACEHOLDER.fullmatch(variant)
        for variant in (text, text.strip("*_"), text.strip("*_()[]<>. ") or text)
    )


def _unfenced(text: str) -> str:
    """Return the text without a code fence around the whole document, as chat models add it."""
    fences = list(_FENCE.finditer(text))
    if not fences:
        return text
    first, last = fences[0], fences[-1] if len(fences) % 2 == 0 else None
    before, after = text[: first.start()], text[last.end() :] if last else ""
    is_whole = (
        first[1].lower() in ("", "text", "txt", "plaintext", "html")
        and not before.strip()
        and not after.strip()
    )
    is_document = first[1].lower() in ("markdown", "md") and not any(
        map(_HASHES.match, before.splitlines())
    )
    return text[first.end() : last.start() if last else None] if is_whole or is_document else text


def sections_of(text: str, titles: Iterable[str] = ()) -> dict[str, bool]:
    """Map each normalized section title to whether it or a subsection has content.

    Headings are Markdown headings, bold lines,
    ``Label: text`` lines, and lines that consist of one of `titles`. Fenced code has no headings,
    unless the fence surrounds the whole document. Comments and placeholders are not content.

    Args:
        text: The document.
        titles: Titles that count as headings even without any markup.
    """
    filled: dict[str, bool] = {}
    open_titles: list[tuple[int, str]] = []
    for level, title, content in _lines(
        _COMMENT.sub("", _unfenced(text)).splitlines(), {_title(candidate) for candidate in titles}
    ):
        if title:
            while open_titles and open_titles[-1][0] >= level:
                open_titles.pop()
            open_titles.append((level, title))
            filled.setdefault(title, False)
        if content:
            for _, above in open_titles:
                filled[above] = True
    return filled


def _lines(lines: list[str], titles: Set[str]) -> Iterator[tuple[int, str, bool]]:
    """Yield ``(heading level, normalized title or "", has content)`` for each line.

    ``Label: text`` lines have the deepest level.
    """
    fenced = False
    for at, line in enumerate(lines):
        text = line.strip()
        fence = text.startswith(("```", "~~~"))
        fenced ^= fence
        if fenced or fence:
            yield 0, "", bool(text) and not fence
        elif marks := _HASHES.match(line) or _HTML_HEADING.fullmatch(text):
            yield (
                len(marks[1]) if marks[1][0] == "#" else int(marks[1]),
                _title(_TAG.sub("", text)),
                False,
            )
        elif at and _UNDERLINE.match(line):
            continue  # underlines the heading above, or is a horizontal rule
        elif (
            text
            and not _BULLET.match(line)
            and at + 1 < len(lines)
            and (under := _UNDERLINE.match(lines[at + 1]))
        ):
            yield 1 if under.group(1).startswith("=") else 2, _title(text), False
        elif _BOLD.match(text) or (len(text) <= _MAX_TITLE_CHARS and _title(text) in titles):
            yield _BOLD_LEVEL, _title(text), False
        elif _is_placeholder(text):
            continue
        elif (lead := _LEAD.match(line)) and _title(lead["title"]) in titles:
            yield (
                _BOLD_LEVEL + 1,
                _title(lead["title"]),
                not _is_placeholder(line[lead.end() - 1 :]),
            )
        elif label := _LABEL.match(line):
            yield (
                _BOLD_LEVEL + 1,
                _title(label["title"]),
                not (_PAGE.fullmatch(label["text"]) or _is_placeholder(label["text"])),
            )
        else:
            yield 0, "", True


def _title(text: str) -> str:
    return _NUMBERING.sub("", _SYMBOLS.sub("", normalised(text))).strip(" .:*_#")
