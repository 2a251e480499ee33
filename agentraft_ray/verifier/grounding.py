"""Grounding: what an output states must appear in its allowed sources. Deterministic; knows texts, not truth."""

from __future__ import annotations

import datetime as dt
import functools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from decimal import Decimal
from typing import Any, NamedTuple

from agentraft_ray._blocking import in_thread
from agentraft_ray._identity import digest
from agentraft_ray.errors import CORRECTION_HINTS
from agentraft_ray.extras import require_extra
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import MAX_EVIDENCE, ErrorType, VerificationResult
from agentraft_ray.verifier._arithmetic import Amount, amounts_of, computed
from agentraft_ray.verifier._content import composed, leaves, pieces, structured
from agentraft_ray.verifier._mentions import (
    Mention,
    decimal_mark_of,
    exact,
    for_any_size,
    identifiers,
    mentions,
    names,
    quotations,
    sizes_apart,
)
from agentraft_ray.verifier._quoting import escaped, evidence_line, listing, quoted
from agentraft_ray.verifier._sources import Sources
from agentraft_ray.verifier._trace_sources import UNKNOWN_NAMES, UNSUPPORTED, sources_in, without_hints
from agentraft_ray.verifier._vocabulary import CURRENCIES, vocabulary
from agentraft_ray.verifier.base import Verifier, VerifyInput, answer_of, is_long, nonblocking, read_in_time, settable

__all__ = ["GroundingVerifier", "given_to"]

_CHARS_MAX = 2_000_000  # the slowest of them are read within a minute
_WORD_VALUE_MIN = 12  # smaller numbers in words are claims only where they measure something: "one of two reasons"
_QUOTATION_WORDS_MIN = 2  # a single quoted word is a term, not a quotation
_QUOTATION_CHARS_MIN = 8  # the same where no spaces tell words apart: Thai, Lao, Burmese, Khmer, Japanese, Chinese
_SCALE = re.compile(r"(?<![\w.,-])([01]) ?(?:[-–]|to|bis|[àa]) ?([3-9]|10)(?![\w%]|[.,-]\d)")
_UNSPACED = re.compile("[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u9fff]")
_MISPLACED = "value in the wrong place"

Given = Callable[[VerifyInput], Any] | Iterable[Any]


def given_to(request: VerifyInput) -> list[Any]:
    """Return the default sources: the goals, the task's inputs, the earlier committed outputs, and the sources in the step's trace.

    For the result of a single call, its arguments are sources too.
    """
    arguments = [without_hints(leaf) if isinstance(leaf, str) else leaf for _, leaf in leaves(request.arguments)]
    labelled = (*request.history, *sources_in(request.calls))
    return [request.task.goal, request.step.goal, request.task.inputs, arguments, *(value for _, value in labelled)]


class _Finding(NamedTuple):
    """Something that appears in no source. `at` says where, in its text and its place of the output."""

    kind: str
    place: str
    what: str
    text: str = ""
    start: int = 0
    amounts: tuple[Amount, ...] = ()

    @property
    def at(self) -> str:
        line = f"line {self.text.count(chr(10), 0, self.start) + 1}" if "\n" in self.text else ""
        return " ".join(part for part in (escaped(self.place), line) if part)

    @property
    def value(self) -> str:
        start = self.text.find(self.what, self.start)  # a number in words has no exact position
        return quoted(self.what, place=self.place, text=self.text, start=max(start, self.start))

    def __str__(self) -> str:
        notes = [self.at, _MISPLACED if self.kind == _MISPLACED else ""]
        return f"{self.value} ({', '.join(filter(None, notes))})" if any(notes) else self.value


class _Numbers:
    """Numbers the values of an output in order, and collects the supported ones as operands."""

    def __init__(self) -> None:
        self.supported: list[Amount] = []
        self._count = 0

    def add(self, claim: Mention, *, is_supported: bool) -> tuple[Amount, ...]:
        self._count += 1
        amounts = tuple(amounts_of(claim, self._count))
        self.supported += amounts if is_supported else ()
        return amounts


class GroundingVerifier(Verifier):
    """Rejects as HALLUCINATION an output with a value or quotation that is in none of its sources; doubts one with such a name.

    `sources`: texts or data, or a (sync or async) function of the request that returns them; default `given_to`. `allow`: more
    values that may be stated, such as computed ones; likewise values or a function.

    Values are numbers, days, times, phone numbers, accounts and other codes. They are compared by what they mean, in the spelling of
    any of two dozen languages: ``1,000`` is ``1000.0``, ``$2M`` ``2 million``, ``15.03.26`` a day in March, 14 days are two weeks.
    A rounded value must say that it is ("about", "$4.8 billion"). Numbers that only count the parts of the output are no claims.
    Quotations are compared word for word.

    With `arithmetic`, a number also passes if it is a sum, difference, product, ratio or percentage of grounded numbers, and that is
    unlikely to be a coincidence. This checks that the number can be computed, not that the calculation is the right one.

    A name that is in no source gives an abstention whose hint has the name, so that the next judge decides, or else a person: names are
    told from other words by capitals, dictionary and place, which is not certain.

    `slots` maps places of a data output (``city``, ``items[0].id``) to what that very place may repeat: a dotted path into
    ``{"goal", "inputs", "history"}`` or a function. It must be a whole value: 222 does not repeat DE222, nor 250 a -250. A text that
    has the key of a slot but is not JSON throughout is rejected as FORMAT.

    What it cannot see: names without capitals or in other letters than the source has, a single capitalised word that opens a sentence,
    German surnames without a title or a first name, keys of data unless `keys`, times, UUIDs and enums in typed fields, and whether a
    true value is used for the right thing outside of `slots`. An output without any claim passes.

    Requires the extra `grounding`.
    """

    def __init__(
        self,
        sources: Given | None = None,
        *,
        allow: Given = (),
        slots: Mapping[str, str | Callable[[VerifyInput], Any]] | None = None,
        numbers: bool = True,
        names: bool = True,
        quotations: bool = True,
        arithmetic: bool = True,
        keys: bool = False,
        version: str = "",
    ) -> None:
        require_extra("GroundingVerifier", "grounding")
        self._sources: Given = given_to if sources is None else _kept(sources)
        self._allow = _kept(allow)
        self._slots = dict(slots or {})
        self._checks = {"number": numbers, "name": names, "quotation": quotations, "arithmetic": arithmetic}
        self._keys = keys
        self._version = version
        fixed = {"sources": self._sources, "allow": self._allow}
        self._fixed = "".join(f", {name}={_digest(given)}" for name, given in fixed.items() if given != () and not callable(given))

    @settable
    def name(self) -> str:
        return "grounding"

    @property
    def identity(self) -> str:
        checks = "+".join(kind for kind, wanted in self._checks.items() if wanted)
        slots = ",".join(f"{place}={path if isinstance(path, str) else 'fn'}" for place, path in sorted(self._slots.items()))
        return f"grounding({checks}, slots=[{slots}], keys={self._keys}, version={self._version!r}{self._fixed})"

    def uses_model(self, criticality: Criticality) -> bool:
        return False

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        if request.says_nothing:
            return VerificationResult.fail(ErrorType.INCOMPLETE, reasoning="the output is empty", verifier=self.name, is_fact=True)
        output = structured(request.output)
        if isinstance(output, str) and self._has_unread_slots(output):
            return VerificationResult.fail(ErrorType.FORMAT, reasoning="its fields are not JSON that can be read", verifier=self.name)
        given = [*await _resolved(self._sources, request), *await _resolved(self._allow, request), *_scale(request)]
        is_quick = not is_long([output, *given]) and vocabulary.cache_info().currsize
        look_up = functools.partial(self._look_up, output, given)
        found: list[_Finding] | VerificationResult | None = look_up() if is_quick else await read_in_time(self, request, look_up)
        if isinstance(found, VerificationResult):
            return found
        if found is None:
            return VerificationResult.abstain(f"more than {_CHARS_MAX} characters are too many to look through", verifier=self.name)
        for place, path in self._slots.items():
            found.extend(await self._wrong_slot(place, path, output, request))
        if not found:
            return VerificationResult.ok(reasoning="all its claims appear in its sources", verifier=self.name)
        if all(one.kind == "name" for one in found):
            named = listing(one.value for one in found[:MAX_EVIDENCE])
            return VerificationResult.abstain(
                f"names that are in no source: {named}", hint=f"{UNKNOWN_NAMES} {named}.", verifier=self.name, evidence=_evidence(found)
            )
        return self._reject(found)

    def _has_unread_slots(self, text: str) -> bool:
        keys = {re.split(r"[.\[]", place)[0] for place in self._slots} - {""}
        return any(f'"{key}"' in text for key in keys)

    @for_any_size
    def _look_up(self, output: Any, given: list[Any]) -> list[_Finding] | None:
        """Every claim that appears in no source; None where there is too much to read."""
        texts = (leaf for one in (output, *given) for _, leaf in leaves(one, keys=True))
        if sum(len(text) if isinstance(text, (str, bytes)) else 1 for text in texts) > _CHARS_MAX:
            return None
        sources = Sources(given)
        found: list[_Finding] = []
        numbers = _Numbers()
        for place, leaf in leaves(output, keys=self._keys):
            if isinstance(leaf, str):
                found.extend(self._not_in(sources, composed(leaf), place, numbers))
            elif self._checks["number"]:
                is_known = _is_known(leaf, sources)
                is_number = isinstance(leaf, (int, float, Decimal)) and not isinstance(leaf, bool)
                amounts = numbers.add(Mention("", 0, frozenset((exact(leaf),))), is_supported=is_known) if is_number else ()
                found += [] if is_known else [_Finding("number", place, str(leaf), amounts=amounts)]
        unsupported = [amount for one in found for amount in one.amounts] if self._checks["arithmetic"] else []
        derived = computed(unsupported, numbers.supported, sources)
        return [one for one in found if not (one.amounts and one.amounts[0].position in derived)]

    def _not_in(self, sources: Sources, text: str, place: str, numbers: _Numbers) -> Iterator[_Finding]:
        if self._checks["quotation"]:
            for phrase, start in quotations(text):
                if _is_phrase(phrase) and not sources.has_quotation(phrase):
                    yield _Finding("quotation", place, phrase, text, start)
        if self._checks["number"] and text in CURRENCIES and not sources.has_currency(text):
            yield _Finding("currency", place, text)
        elif self._checks["number"]:
            sizes = sizes_apart(text)
            for claim, is_count in _claims(text, sources):
                is_supported = is_count or sources.states(claim, sizes)
                amounts = numbers.add(claim, is_supported=is_supported)
                if not is_supported:
                    yield _Finding("number", place, claim.text, text, claim.start, amounts)
        if self._checks["name"]:
            yield from (_Finding("name", place, one, text, start) for one, start in identifiers(text) if not sources.knows_like(one))
            found = names(text, sources.has_name) if not sources.has_other_scripts else ()
            yield from (_Finding("name", place, name.text, text, name.start) for name in found)

    async def _wrong_slot(self, place: str, path: str | Callable[[VerifyInput], Any], output: Any, request: VerifyInput) -> list[_Finding]:
        stated = [leaf for where, leaf in leaves(output) if where == place or where.startswith((f"{place}.", f"{place}["))]
        if not stated:
            return []
        given = _at(path, request) if isinstance(path, str) else await answer_of(path, request)
        wrong = await in_thread(_not_repeated, stated, given) if is_long(given) else _not_repeated(stated, given)
        return [_Finding(_MISPLACED, place, str(leaf)) for leaf in wrong]

    def _reject(self, found: list[_Finding]) -> VerificationResult:
        named = listing(map(str, found[:MAX_EVIDENCE]))
        return VerificationResult.fail(
            ErrorType.HALLUCINATION,
            hint=f"{CORRECTION_HINTS[ErrorType.HALLUCINATION]} {UNSUPPORTED} {named}.",
            reasoning=f"not in the sources: {named}",
            verifier=self.name,
            evidence=_evidence(found),
        )


def _evidence(found: list[_Finding]) -> tuple[str, ...]:
    return tuple(evidence_line(f"{one.kind} at {one.at}" if one.at else one.kind, one.value) for one in found[:MAX_EVIDENCE])


_OWN_PART = re.compile(
    r"^[ \t]*(?:[#>*-]+[ \t]+)*\**(?P<mark>\d{1,3})(?=[.):]\**[ \t]+\S)|\[(?P<source>\d{1,3})\]"
    r"|(?<![^\W_])(?P<word>[^\W\d_]{1,30}) #?(?P<part>\d{1,3})(?![^\W_]|[.,]\d)",
    re.MULTILINE,
)
_OUT_OF = re.compile(r"\d\.\d\d?\** ?(?:/|out of) ?\Z")
_RATING_SCALES = frozenset(map(Decimal, (5, 10)))
_ITEM = re.compile(r"^[ \t]*(?:[-*•]|\d{1,3}[.)])[ \t]", re.MULTILINE)


def _claims(text: str, sources: Sources) -> Iterator[tuple[Mention, bool]]:
    """Yield each value of a text, and whether it is a count that needs no source.

    Numbers that label the text's own parts (1., "Step 3", [1]) or name the scale of a rating (4.5 out of 5) are left out.
    """
    own, expected = set(), {"": 1}
    for start, found in ((start, found) for start, piece in pieces(text) for found in _OWN_PART.finditer(piece)):
        word, position = (found["word"] or "").lower(), int(found["mark"] or found["part"] or 0)
        if found["source"]:
            own.add(start + found.start("source"))
        elif position in (1, expected.get(word)):
            own.add(start + found.start("mark" if found["mark"] else "part"))
            expected[word] = position + 1
    items = sum(len(_ITEM.findall(piece)) for _, piece in pieces(text))
    decimal_mark = decimal_mark_of(text)
    for claim in mentions(text, decimal_mark=decimal_mark if decimal_mark == sources.decimal_mark else ""):
        number = next(iter(claim.values), None) if not claim.units and claim.text.isdecimal() else None
        if claim.start in own and number is not None and not claim.in_words:
            continue
        if claim.values & _RATING_SCALES and not claim.in_words and _OUT_OF.search(text, max(0, claim.start - 16), claim.start):
            continue
        is_small = number is not None and claim.in_words and number <= _WORD_VALUE_MIN
        yield claim, is_small or number in (0, 1, items) or (number is not None and sources.has_length(number))


def _kept(given: Given) -> Given:
    # A generator would be empty at the second verdict; a text is one source, not its letters.
    if callable(given):
        return given
    return (given,) if isinstance(given, (str, bytes, Mapping)) else tuple(given)


async def _resolved(given: Given, request: VerifyInput) -> list[Any]:
    found = await answer_of(given, request) if callable(given) else given
    if isinstance(found, (str, bytes, Mapping)) or not isinstance(found, Iterable):
        return [found]
    return list(found)


def _scale(request: VerifyInput) -> Iterable[int]:
    """The marks that the goal asks for: 1 to 5 of "urgency (1-5)"."""
    found = _SCALE.search(f"{request.task.goal}\n{request.step.goal}")
    return range(int(found[1]), int(found[2]) + 1) if found else ()


def _digest(given: Iterable[Any]) -> str:
    # Sorted, as sets have another order in each process.
    return digest("\n".join(sorted(repr(leaf) for one in given for _, leaf in leaves(one, keys=True))).encode()).hex()


def _is_phrase(text: str) -> bool:
    return len(text.split()) >= _QUOTATION_WORDS_MIN or len(_UNSPACED.findall(text)) >= _QUOTATION_CHARS_MIN


def _is_known(leaf: Any, sources: Sources) -> bool:
    if isinstance(leaf, dt.date):
        return sources.has_day(leaf)
    return not isinstance(leaf, (int, float, Decimal)) or leaf in (0, 1) or sources.has_number(leaf)


@for_any_size
def _not_repeated(stated: list[Any], given: Any) -> list[Any]:
    slot = Sources([given])
    return [leaf for leaf in stated if not _repeats(leaf, slot)]


def _repeats(leaf: Any, slot: Sources) -> bool:
    if isinstance(leaf, bool) or leaf is None:
        return True
    if isinstance(leaf, (int, float, Decimal)):
        return slot.has_whole(exact(leaf))
    text = composed(str(leaf))
    stated = next(mentions(text), None)
    if stated is not None and stated.values and stated.text == text.strip():
        return any(slot.has_whole(value) for value in stated.values)
    return slot.has_phrase(text)


def _at(path: str, request: VerifyInput) -> Any:
    """The value at a dotted path, such as ``inputs.order.city`` or ``history.extract.name``; None if there is none."""
    node: Any = {"goal": request.task.goal, "inputs": request.task.inputs, "history": dict(request.history)}
    for part in path.split("."):
        if isinstance(node, Mapping):
            node = node.get(part)
        elif isinstance(node, (list, tuple)) and part.isdecimal() and int(part) < len(node):
            node = node[int(part)]
        else:
            return None
    return node
