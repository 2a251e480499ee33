"""A deterministic verifier that checks that an output's values appear in its sources.

It compares text, and cannot tell whether a statement is true.
"""

import datetime as dt
import functools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from decimal import Decimal
from typing import Any, NamedTuple

from agentraft_ray._files.file import File
from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.identity import digest
from agentraft_ray._values.content import leaves, parse_if_json, pieces, to_nfc
from agentraft_ray._values.output_type import OutputType
from agentraft_ray._values.quoting import escape_path, evidence_line, listing, quote_value
from agentraft_ray.errors import CORRECTION_HINTS
from agentraft_ray.pipeline import Criticality
from agentraft_ray.pipeline._task import stored_enums
from agentraft_ray.taxonomy import MAX_EVIDENCE, ErrorType, VerificationResult
from agentraft_ray.verifier._base import (
    Verifier,
    VerifyInput,
    call_on_loop,
    empty_rejection,
    is_long,
    nonblocking,
    read_in_time,
    settable,
)
from agentraft_ray.verifier._files import abstention, binary_files
from agentraft_ray.verifier._node_sources import list_generated, remove_generated
from agentraft_ray.verifier._trace_sources import (
    DOUBTFUL,
    MISCALCULATED,
    UNKNOWN_NAMES,
    UNSUPPORTED,
    sources_in,
    without_hints,
)
from agentraft_ray.verifier.grounding._arithmetic import Arithmetic, Claim
from agentraft_ray.verifier.grounding._codes import CODE_KEYS, is_partial_code
from agentraft_ray.verifier.grounding._index import is_number, number_in_data
from agentraft_ray.verifier.grounding._mentions import (
    Mention,
    decimal_mark_of,
    declared_scales,
    exact,
    ignoring_decimal_errors,
    mentions,
    readable,
)
from agentraft_ray.verifier.grounding._names import (
    has_name,
    is_name_field,
    unknown_identifiers,
    unknown_names,
    unsupported_quotations,
)
from agentraft_ray.verifier.grounding._sources import Sources
from agentraft_ray.verifier.grounding._spellings import is_spelled
from agentraft_ray.verifier.grounding._support import Support, is_rule_of_thumb
from agentraft_ray.verifier.grounding._vocabulary import CURRENCIES, vocabulary

_MAX_CHARS = 2_000_000  # even the slowest text of this size is processed within a minute
# Smaller numbers in words count as claims only if they have a unit, unlike "one of two reasons".
_MAX_SMALL_WORD_VALUE = 12
_SCALE = re.compile(r"(?<![\w.,-])([01]) ?(?:[-–]|to|bis|[àa]) ?([3-9]|10)(?![\w%]|[.,-]\d)")
_UNIT_KEY = re.compile(r"(?:units?|uom|einheit)\Z", re.IGNORECASE)
_CALCULATION = "calculation"
_MISPLACED = "value in the wrong place"

Given = Callable[[VerifyInput], Any] | Iterable[Any]


def given_to(request: VerifyInput) -> list[Any]:
    """Return the default sources for verifying an output.

    These are the goals, the task's inputs, earlier committed outputs, and the sources in the step's
    trace. For the result of a single call, its arguments are sources too.
    """
    arguments = [
        without_hints(leaf) if isinstance(leaf, str) else leaf
        for _, leaf in leaves(request.arguments)
    ]
    labelled = (*request.history, *sources_in(request.calls, list_generated(request.task)))
    return [
        request.task.goal,
        request.step.goal,
        remove_generated(request.task),
        arguments,
        *(value for _, value in labelled),
    ]


class _Finding(NamedTuple):
    """A part of the output that the sources do not support, and its location."""

    kind: str
    path: str
    what: str
    text: str = ""
    start: int = 0
    support: Support = Support.NONE

    @property
    def at(self) -> str:
        line = f"line {self.text.count(chr(10), 0, self.start) + 1}" if "\n" in self.text else ""
        return " ".join(part for part in (escape_path(self.path), line) if part)

    @property
    def value(self) -> str:
        start = self.text.find(self.what, self.start)  # a number in words has no exact position
        return quote_value(self.what, path=self.path, text=self.text, start=max(start, self.start))

    def __str__(self) -> str:
        notes = [self.at, _MISPLACED if self.kind == _MISPLACED else ""]
        return f"{self.value} ({', '.join(filter(None, notes))})" if any(notes) else self.value


class GroundingVerifier(Verifier):
    """A verifier that rejects unsupported values and quotations, and wrong calculations.

    Rejections have the type HALLUCINATION. Values are numbers, dates, times, phone numbers, account
    numbers and other codes. They are compared by meaning, in about two dozen languages:
    ``1,000`` is ``1000.0``, ``$2M`` is ``2 million``, and 14 days are two weeks. Units, size words,
    signs and leading zeros must agree. A rounded value must be recognizable as such ("about", "$4.8
    billion"). Quotations must match letter for letter.

    The verifier abstains if all its findings are uncertain, such as a name that is in no source. It
    cannot tell whether a true value is used for the right thing, except in `slots`. An output
    without any claim passes. Requires the extra ``grounding``.

    A calculation that is written out, such as "40 + 80 = 120", is evaluated. Any other computed
    number passes only if a simple calculation on grounded numbers explains it, so tell the model to
    show its work.

    Args:
        sources: Texts or data, or a sync or async function of the request that returns them.
            Defaults to `given_to`.
        allow: Further values that the output may state, or a function that returns them.
        slots: Maps paths in a structured output (``city``, ``items[0].id``) to the only allowed
            source for each: a dotted path into ``{"goal", "inputs", "history"}``, or a function.
            The whole value must match, so 222 does not match DE222, -222 or 222-0033. Text that
            has a slot's key but is not valid JSON is rejected as FORMAT.
        numbers: Whether to check values.
        names: Whether to check names.
        quotations: Whether to check quotations.
        arithmetic: Whether to evaluate written calculations, and to accept numbers that follow from
            grounded ones. This checks that a calculation is correct, not that it is the one that
            the task needs.
        keys: Whether to check the keys of structured data too.
        version: Identifies the functions in the other arguments in place of their source.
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
        self._sources: Given = given_to if sources is None else _freeze_sources(sources)
        self._allow = _freeze_sources(allow)
        self._slots = dict(slots or {})
        self._checks = {
            "number": numbers,
            "name": names,
            "quotation": quotations,
            "arithmetic": arithmetic,
        }
        self._keys = keys
        self._version = version
        fixed = {"sources": self._sources, "allow": self._allow}
        self._fixed = "".join(
            f", {name}={_digest(given)}"
            for name, given in fixed.items()
            if given != () and not callable(given)
        )

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts."""
        return "grounding"

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings."""
        checks = "+".join(kind for kind, wanted in self._checks.items() if wanted)
        slots = ",".join(
            f"{path}={slot_source if isinstance(slot_source, str) else 'fn'}"
            for path, slot_source in sorted(self._slots.items())
        )
        return (
            f"grounding({checks}, slots=[{slots}], keys={self._keys}, "
            f"version={self._version!r}{self._fixed})"
        )

    def _functions(self) -> list[object]:
        given = [self._sources, self._allow, *(self._slots[path] for path in sorted(self._slots))]
        return [] if self._version else [it for it in given if callable(it) and it is not given_to]

    def uses_model(self, criticality: Criticality) -> bool:
        """Return False, because this verifier uses only fixed rules."""
        return False

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Look up the output's values, names and quotations in the sources."""
        if request.is_unexpectedly_empty:
            return empty_rejection(self.name, request.output)
        output = parse_if_json(request.output)
        if isinstance(output, str) and self._has_unread_slots(output):
            return VerificationResult.fail(
                ErrorType.FORMAT,
                hint="The output has the expected fields but is not valid JSON. Fix its syntax.",
                reasoning="the output has the expected fields but is not valid JSON",
                verifier=self.name,
            )
        given = [
            *await _resolve_sources(self._sources, request),
            *await _resolve_sources(self._allow, request),
            *_scale(request),
        ]
        is_quick = not is_long([output, *given]) and vocabulary.cache_info().currsize
        look_up = functools.partial(self._look_up, output, given)
        found: list[_Finding] | VerificationResult | None = (
            look_up() if is_quick else await read_in_time(self, request, look_up)
        )
        if isinstance(found, VerificationResult):
            return found
        if found is None:
            return VerificationResult.abstain(
                f"the output and its sources exceed the limit of {_MAX_CHARS} characters",
                verifier=self.name,
            )
        if any(finding.kind == "name" for finding in found):
            choices = OutputType(request.step.fn).choices
            found = [item for item in found if item.kind != "name" or item.text not in choices]
        # An unread file may hold a missing value, but cannot repair a calculation.
        if unread := binary_files(given) if found else []:
            found = [finding for finding in found if finding.kind == _CALCULATION]
        for path, slot_source in self._slots.items():
            found.extend(await self._wrong_slot(path, slot_source, output, request))
        return self._verdict(found, unread)

    def _verdict(self, found: list[_Finding], unread: list[File]) -> VerificationResult:
        if unread and all(finding.support is Support.DOUBTFUL for finding in found):
            return abstention(unread, self.name)
        if not found:
            return VerificationResult.ok(
                reasoning="all claims in the output appear in the sources", verifier=self.name
            )
        found.sort(key=lambda finding: finding.support)
        if found[0].support is Support.DOUBTFUL:
            return self._abstain(found)
        return self._reject(
            [
                finding
                for finding in found
                if finding.support is Support.NONE or finding.kind == "name"
            ]
        )

    def _has_unread_slots(self, text: str) -> bool:
        keys = {re.split(r"[.\[]", path)[0] for path in self._slots} - {""}
        return any(f'"{key}"' in text for key in keys)

    @ignoring_decimal_errors
    def _look_up(self, output: Any, given: list[Any]) -> list[_Finding] | None:
        """Return the claims that no source supports, or None if the text is too long."""
        sources = Sources(given)
        parts = list(leaves(output, keys=self._keys))
        chars = sum(len(leaf) if isinstance(leaf, (str, bytes)) else 1 for _, leaf in parts)
        if chars + sum(index.chars for index in sources.indexes) > _MAX_CHARS:
            return None
        parts = [(path, readable(leaf) if isinstance(leaf, str) else leaf) for path, leaf in parts]
        found = list(self._unsupported_values(parts, sources)) if self._checks["number"] else []
        return found + [
            finding
            for path, leaf in parts
            if isinstance(leaf, str)
            for finding in self._unsupported_words(leaf, path, sources)
        ]

    def _unsupported_values(
        self, parts: list[tuple[str, Any]], sources: Sources
    ) -> Iterator[_Finding]:
        scales = frozenset(
            scale for _, leaf in parts if isinstance(leaf, str) for scale in declared_scales(leaf)
        )
        claims = [_claims(path, leaf, sources, scales) for path, leaf in parts]
        if self._checks["arithmetic"]:
            arithmetic = Arithmetic(
                [claim for some in claims for claim in some], sources, scales | sources.scales
            )
            for (_, leaf), some in zip(parts, claims, strict=True):
                if isinstance(leaf, str):
                    arithmetic.check_written(leaf, some)
            arithmetic.check_others()
        for (path, leaf), some in zip(parts, claims, strict=True):
            text = leaf if isinstance(leaf, str) else ""
            if (text in CURRENCIES or (text and _UNIT_KEY.search(path))) and not sources.has_unit(
                text
            ):
                yield _Finding("currency" if text in CURRENCIES else "unit", path, text)
            if (
                isinstance(leaf, (str, int))
                and CODE_KEYS.intersection(_key_of(path)[-1:])
                and is_partial_code(leaf, sources)
            ):
                yield _Finding("part of a code", path, str(leaf), support=Support.DOUBTFUL)
            for claim in (claim for claim in some if claim.support is not Support.FULL):
                kind = _CALCULATION if claim.is_miscalculated else "number"
                yield _Finding(
                    kind,
                    path,
                    claim.mention.text or str(leaf),
                    text,
                    claim.mention.start,
                    claim.support,
                )

    def _unsupported_words(self, text: str, path: str, sources: Sources) -> Iterator[_Finding]:
        if self._checks["quotation"]:
            for phrase, start, support in unsupported_quotations(text, sources):
                yield _Finding("quotation", path, phrase, text, start, support)
        if self._checks["name"]:
            names = _unknown_names(text, path, sources)
            for name, start in (*unknown_identifiers(text, sources), *names):
                yield _Finding("name", path, name, text, start, Support.DOUBTFUL)

    async def _wrong_slot(
        self,
        path: str,
        slot_source: str | Callable[[VerifyInput], Any],
        output: Any,
        request: VerifyInput,
    ) -> list[_Finding]:
        stated = [
            leaf
            for where, leaf in leaves(output)
            if where == path or where.startswith((f"{path}.", f"{path}["))
        ]
        if not stated:
            return []
        given = (
            _at(slot_source, request)
            if isinstance(slot_source, str)
            else await call_on_loop(slot_source, request)
        )
        wrong = (
            await in_thread(_not_repeated, stated, given)
            if is_long(given)
            else _not_repeated(stated, given)
        )
        support = Support.DOUBTFUL if wrong and binary_files(given) else Support.NONE
        return [_Finding(_MISPLACED, path, str(leaf), support=support) for leaf in wrong]

    def _abstain(self, found: list[_Finding]) -> VerificationResult:
        named = listing(finding.value for finding in found[:MAX_EVIDENCE])
        are_names = all(finding.kind == "name" for finding in found)
        return VerificationResult.abstain(
            f"names that are in no source: {named}"
            if are_names
            else f"the sources may not support: {named}",
            hint=f"{UNKNOWN_NAMES if are_names else DOUBTFUL} {named}.",
            verifier=self.name,
            evidence=_evidence(found),
        )

    def _reject(self, found: list[_Finding]) -> VerificationResult:
        wrong = listing(
            str(finding) for finding in found[:MAX_EVIDENCE] if finding.kind == _CALCULATION
        )
        missing = listing(
            str(finding) for finding in found[:MAX_EVIDENCE] if finding.kind != _CALCULATION
        )
        hints = [
            f"{heading} {named}."
            for heading, named in ((MISCALCULATED, wrong), (UNSUPPORTED, missing))
            if named
        ]
        reasons = [
            f"{heading}: {named}"
            for heading, named in (("miscalculated", wrong), ("not in the sources", missing))
            if named
        ]
        return VerificationResult.fail(
            ErrorType.HALLUCINATION,
            hint=" ".join((CORRECTION_HINTS[ErrorType.HALLUCINATION], *hints)),
            reasoning="; ".join(reasons),
            verifier=self.name,
            evidence=_evidence(found),
        )


def _key_of(path: str) -> list[str]:
    """Return the words of a path's last key, such as "home" and "town" for ``a.homeTown[0]``."""
    return [word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+", path.rpartition(".")[2])]


def _unknown_names(text: str, path: str, sources: Sources) -> Iterable[tuple[str, int]]:
    if any(index.has_other_scripts for index in sources.indexes):
        return ()
    if path and is_name_field(text, _key_of(path)):
        return () if has_name(text, sources) else [(text, 0)]
    return unknown_names(text, sources)


def _evidence(found: list[_Finding]) -> tuple[str, ...]:
    return tuple(
        evidence_line(
            f"{finding.kind} at {finding.at}" if finding.at else finding.kind, finding.value
        )
        for finding in found[:MAX_EVIDENCE]
    )


_OWN_PART = re.compile(
    r"^[ \t]*(?:[#>*-]+[ \t]+)*\**(?P<mark>\d{1,3})(?=[.):]\**[ \t]+\S)|\[(?P<source>\d{1,3})\]"
    r"|(?<![^\W_])(?P<word>[^\W\d_]{1,30}) #?(?P<part>\d{1,3})(?![^\W_]|[.,]\d)",
    re.MULTILINE,
)
_OUT_OF = re.compile(r"(?:\d\.\d\d?\** ?(?:/|out of)|\d[ -]stars? out of) ?\Z")
_PRECISION = re.compile(r"[ -](?:decimal|significant|d\.p\.|nachkomma|décimale)", re.IGNORECASE)
_RATING_SCALES = frozenset(map(Decimal, (5, 10)))
_ITEM = re.compile(r"^[ \t]*(?:[-*•]|\d{1,3}[.)])[ \t]", re.MULTILINE)


def _claims(path: str, leaf: Any, sources: Sources, scales: Set[Decimal]) -> list[Claim]:
    """Return the values of one leaf of an output, with their support in the sources."""
    claims = _parsed_claims(path, leaf, sources, scales)
    if any(it.support is not Support.FULL for it in claims) and is_spelled(leaf, sources.indexes):
        return [Claim(claim.mention, Support.FULL) for claim in claims]
    return claims


def _parsed_claims(path: str, leaf: Any, sources: Sources, scales: Set[Decimal]) -> list[Claim]:
    if isinstance(leaf, str):
        return list(_claims_in_text(leaf, path, sources, scales))
    if isinstance(leaf, dt.date):
        return [Claim(Mention("", 0), sources.day_support((leaf.year, leaf.month, leaf.day)))]
    if is_number(leaf):
        number = number_in_data(path, leaf)
        return [Claim(number, Support.FULL if leaf in (0, 1) else sources.support(number, scales))]
    return [Claim(Mention("", 0), Support.NONE)] if isinstance(leaf, (float, Decimal)) else []


def _claims_in_text(
    text: str, path: str, sources: Sources, scales: Set[Decimal]
) -> Iterator[Claim]:
    """Yield the values in a text, with their support in the sources.

    Some numbers need no source: counts of list items, labels (1., "Step 3", [1]), rating scales
    (4.5 out of 5) and numbers of decimal places.
    """
    own = set()
    expected = {"": 1}
    for start, found in (
        (start, found) for start, piece in pieces(text) for found in _OWN_PART.finditer(piece)
    ):
        word = (found["word"] or "").lower()
        position = int(found["mark"] or found["part"] or 0)
        if found["source"]:
            own.add(start + found.start("source"))
        elif position in (1, expected.get(word)):
            own.add(start + found.start("mark" if found["mark"] else "part"))
            expected[word] = position + 1
    items = sum(len(_ITEM.findall(piece)) for _, piece in pieces(text))
    decimal_mark = decimal_mark_of(text)
    for claim in mentions(
        text, decimal_mark=decimal_mark if decimal_mark == (sources.decimal_mark or ".") else ""
    ):
        number = (
            next(iter(claim.values), None) if not claim.units and claim.text.isdecimal() else None
        )
        is_label = (
            claim.start in own
            and number is not None
            and not claim.in_words
            and not sources.counts_differently(claim)
        )
        if (
            is_label
            or (claim.values & _RATING_SCALES and _OUT_OF.search(claim.before[-24:]))
            or _PRECISION.match(claim.after)
        ):
            yield Claim(claim, Support.FULL, is_label=True)
            continue
        is_small = number is not None and claim.in_words and number <= _MAX_SMALL_WORD_VALUE
        is_count = (
            number in (0, 1, items)
            or (number is not None and sources.has_length(number))
            or claim.text in ("1.0", "1:1")
        )
        # The unit amount of a rate, as in "for every $1", needs no source.
        is_rate = 1 in claim.values and claim.before.endswith(("every ", "each ", "per "))
        stated = (
            claim._replace(context=path, span=(len(path), len(path)))
            if path and claim.text == text
            else claim
        )
        support = (
            Support.FULL if is_small or is_count or is_rate else sources.support(stated, scales)
        )
        if (is_small and number != 1) or (claim.text == "1" and not claim.in_words):
            support = (
                Support.DOUBTFUL
                if number != items and sources.counts_differently(claim)
                else support
            )
        yield Claim(
            claim, support or (Support.DOUBTFUL if is_rule_of_thumb(claim) else Support.NONE)
        )


def _freeze_sources(given: Given) -> Given:
    # Copy iterables, because a generator would be exhausted after one verdict. A string is a single
    # source.
    if callable(given):
        return given
    return (given,) if isinstance(given, (str, bytes, File, Mapping)) else tuple(given)


async def _resolve_sources(given: Given, request: VerifyInput) -> list[Any]:
    found = await call_on_loop(given, request) if callable(given) else given
    if isinstance(found, (str, bytes, Mapping)) or not isinstance(found, Iterable):
        return [found]
    return list(found)


def _scale(request: VerifyInput) -> Iterable[int]:
    """Return the ratings that the goal allows, such as 1 to 5 for "urgency (1-5)"."""
    found = _SCALE.search(f"{request.task.goal}\n{request.step.goal}")
    return range(int(found[1]), int(found[2]) + 1) if found else ()


def _digest(given: Iterable[Any]) -> str:
    # Sort the values, because the order of a set differs between processes.
    return digest(
        "\n".join(
            sorted(
                leaf.digest if isinstance(leaf, File) else repr(leaf)
                for item in given
                for _, leaf in leaves(item, keys=True)
            )
        ).encode()
    ).hex()


@ignoring_decimal_errors
def _not_repeated(stated: list[Any], given: Any) -> list[Any]:
    slot = Sources([given])
    return [leaf for leaf in stated if not _repeats(leaf, slot)]


def _repeats(leaf: Any, slot: Sources) -> bool:
    if isinstance(leaf, bool) or leaf is None:
        return True
    if isinstance(leaf, (str, int)) and is_partial_code(leaf, slot):
        return False
    if not isinstance(leaf, dt.datetime) and is_spelled(leaf, slot.indexes):
        return True
    if isinstance(leaf, (int, float, Decimal)):
        return slot.has_whole(exact(leaf))
    text = to_nfc(str(leaf))
    stated = next(mentions(text), None)
    if stated is not None and stated.values and stated.text == text.strip():
        return any(slot.has_whole(value) for value in stated.values)
    return slot.has_phrase(text)


def _at(slot_source: str, request: VerifyInput) -> Any:
    """Return the value at a dotted path such as ``inputs.order.city``, or None."""
    node: Any = {
        "goal": request.task.goal,
        "inputs": stored_enums(request.task).plain_inputs,
        "history": dict(request.history),
    }
    for part in slot_source.split("."):
        if isinstance(node, Mapping):
            node = node.get(part)
        elif isinstance(node, (list, tuple)) and part.isdecimal() and int(part) < len(node):
            node = node[int(part)]
        else:
            return None
    return node
