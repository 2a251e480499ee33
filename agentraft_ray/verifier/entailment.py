"""Entailment: does an output follow from what its step was given? A pretrained model tells, in this process, without an account."""

from __future__ import annotations

import os
import re
import threading
import time
from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from agentraft_ray._blocking import in_thread
from agentraft_ray.errors import InvalidConfig, VerifierUnavailable
from agentraft_ray.extras import describe_missing, missing_modules, require_extra
from agentraft_ray.taxonomy import Cost, ErrorType, VerdictKind, VerificationResult
from agentraft_ray.verifier._content import leaves, render, structured
from agentraft_ray.verifier._mentions import ANY_UNIT, Mention, decimal_mark_of, for_any_size, mentions
from agentraft_ray.verifier._prompt import request_text
from agentraft_ray.verifier._quoting import evidence_line, quoted
from agentraft_ray.verifier.base import Verifier, VerifyInput, ask, nonblocking, settable
from agentraft_ray.verifier.grounding import GroundingVerifier
from agentraft_ray.verifier.vllm._models import digest_of_model

if TYPE_CHECKING:
    import numpy as np

__all__ = [
    "DOUBT_OVER", "JUDGE", "READER", "REVISIONS", "EntailmentVerifier", "Finding", "ModelName", "Reading", "as_given", "claims",
    "evidence_about", "hint_about", "missing_packages", "passages", "spellings", "worst_claim",
]  # fmt: skip

JUDGE = "MoritzLaurer/DeBERTa-v3-large-mnli-fever-anli-ling-wanli"
"""What judges without labels: 435M weights, MIT licence; trained on textual entailment and on checking claims against texts."""

READER = "MoritzLaurer/DeBERTa-v3-base-mnli-fever-anli"
"""What judges are fitted to: of the same kind, with 184M weights and a third of the time."""

REVISIONS = {JUDGE: "b3546ea6b0346eb6f8d5d68b13c7dc6d0376b3d7", READER: "6f5cf0a2b59cabb106aca4c287eed12e357e90eb"}

DOUBT_OVER = 0.5
"""Right documents seldom have a claim that seems wrong with a higher probability, and five of six wrong ones do."""

_TOKENS_MAX = 512
_GIVEN_CHARS_MAX = 1_200  # what a claim is compared with; of longer sources the passages that have most to do with it
_NEAREST_CHARS_MAX = 130  # a sentence or two, for a second look
_UNTOLD, _UNTOLD_STATEMENT = 0.25, 0.6  # how wrong is what its source tells neither way
_BATCH = 16
_KNOWN_MAX = 4_096  # readings that are kept, of 6 KB each
_CLAIMS_MAX = 64
_QUOTED_CHARS_MAX = 160
_WORD = re.compile(r"[^\W_]+(?:[.,:-][^\W_]+)*")
_SENTENCE_ENDS = re.compile(r"(?<=[.!?])(?<!\b\w\.)(?<!\b[A-Z]\w\.)(?<!\b[A-Z]\w\w\.)\s+(?=[^\Wa-z]|\d)|(?<=[。！？])")
_LINE_BEGINS = re.compile(r"^\s*(?:[-*•>#]+|\d{1,2}[.)])\s+")
_ITEM = re.compile(r"\s*[-*•]\s+\w")
_MARKUP = re.compile(r"</?\w[^<>]*>|\*\*|__|`")
_CELLS = re.compile(r"\s*\|\s*|\t|;|,(?! )")
_NO_STATEMENT = re.compile(  # a label, which the step may have found itself; thanks and requests
    r"[^\W\d][\w ]{0,30}: |.*\b(?:please|thanks?|sorry|apologi[sz]e|welcome|look forward|congratulations|bitten?|danken?|freuen"
    r"|merci|prière|veuillez|gracias|por favor|grazie|cordiali|la preghiamo)\b",
    re.IGNORECASE | re.DOTALL,
)
_UNQUOTED = re.compile(r'["{}]')  # records read better without


class Reading(NamedTuple):
    """What the model makes of a text beside its source: the probabilities that it follows from it and that it contradicts it, and a vector
    that heads are fitted to."""

    entailed: float
    contradicted: float
    vector: np.ndarray


class ModelName(NamedTuple):
    """An entailment model: the id of one on Hugging Face's hub with its revision, or a directory."""

    model: str
    revision: str = ""

    @classmethod
    def of(cls, model: str | os.PathLike[str], revision: str = "") -> ModelName:
        """Known models have a revision that they were tested with."""
        name = os.fspath(model)
        return cls(name, revision or REVISIONS.get(name, ""))

    def __str__(self) -> str:
        path = Path(self.model).expanduser()
        return f"{path.name}@{digest_of_model(path)}" if path.is_dir() else f"{self.model}@{self.revision[:12] or 'main'}"

    def read(self, pairs: Sequence[tuple[str, str]]) -> list[Reading]:
        """A reading of each (source, text). Loads the model at first, which downloads it where it is not on this machine; blocks."""
        with _lock:
            if self not in _loaded:
                _loaded[self] = _Model(self)
        return _loaded[self].read(pairs)


_lock = threading.Lock()
_loaded: dict[ModelName, _Model] = {}


def missing_packages() -> tuple[str, ...]:
    """What this process lacks to read with such a model."""
    message = describe_missing("An entailment model", "judge")
    return (message,) if message else ()


class _Model:
    """A loaded model. One batch at a time: it uses all processors itself."""

    def __init__(self, name: ModelName) -> None:
        if lacking := missing_packages():
            raise VerifierUnavailable(lacking[0])
        import torch  # noqa: PLC0415 - an extra, and it takes seconds
        import transformers  # noqa: PLC0415

        options: dict[str, Any] = {"revision": name.revision or "main"}
        try:
            self._tokenizer = transformers.AutoTokenizer.from_pretrained(name.model, **options)
            model = transformers.AutoModelForSequenceClassification.from_pretrained(
                name.model, dtype=torch.float32, use_safetensors=True, **options
            )
        except (OSError, ValueError) as problem:
            raise VerifierUnavailable(f"{name.model} cannot be loaded, from a directory or from the hub: {problem}") from problem
        labels = {str(label).casefold()[:6]: int(at) for at, label in model.config.id2label.items()}
        if not {"entail", "contra"} <= labels.keys():
            raise InvalidConfig(f"{name.model} is no entailment model: its labels are {', '.join(model.config.id2label.values())}")
        self._entailed, self._contradicted = labels["entail"], labels["contra"]
        self._device = "cuda" if torch.cuda.is_available() else "cpu"
        self._model = model.eval().to(self._device)
        self._torch, self._busy = torch, threading.Lock()
        self._known: dict[tuple[str, str], Reading] = {}  # a retry repeats most of what it said before

    def read(self, pairs: Sequence[tuple[str, str]]) -> list[Reading]:
        """See `ModelName.read`. Texts of like length share a batch."""
        found = {pair: self._known[pair] for pair in pairs if pair in self._known}
        order = sorted(set(pairs) - found.keys(), key=lambda pair: (len(pair[0]) + len(pair[1]), pair))
        for start in range(0, len(order), _BATCH):
            batch = order[start : start + _BATCH]
            with self._busy:
                found |= zip(batch, self._read(batch), strict=True)
        if len(self._known) > _KNOWN_MAX:
            self._known = {}
        self._known |= found
        return [found[pair] for pair in pairs]

    def _read(self, pairs: Sequence[tuple[str, str]]) -> Iterator[Reading]:
        given, said = ([text.replace("[", "(").replace("]", ")") or " " for text in texts] for texts in zip(*pairs, strict=True))
        tokens = self._tokenizer(given, said, return_tensors="pt", padding=True, truncation="longest_first", max_length=_TOKENS_MAX)
        with self._torch.inference_mode():
            answer = self._model(**tokens.to(self._device), output_hidden_states=True)
        shares = answer.logits.float().softmax(-1).cpu().numpy()
        states = answer.hidden_states
        middle, last = states[-3], states[-1]  # further on a model forgets the words for its verdict; the first place of the last has that
        for row in range(len(pairs)):
            text = [at for at, part in enumerate(tokens.sequence_ids(row)) if part == 1] or [0]  # blank text has no tokens
            vector = self._torch.cat([middle[row, text].mean(0), last[row, 0]]).float().cpu().numpy()
            yield Reading(float(shares[row, self._entailed]), float(shares[row, self._contradicted]), vector)


# --- what is compared with what ----------------------------------------------------------------------------------------------------------


def claims(output: Any) -> list[str]:
    """What an output says, in pieces that can be true or false by themselves: its sentences and their clauses, or its fields. Never empty.

    >>> claims("Dear Ms Keller,\\n\\nthe invoice is open. Please pay 30 EUR.\\n\\nKind regards")
    ['the invoice is open.', 'Please pay 30 EUR.']
    >>> claims("The rent is paid; the deposit is still open.")
    ['The rent is paid', 'the deposit is still open.']
    >>> claims({"city": "Oslo", "days": [3, 4]})
    ['city: Oslo', 'days: 3', 'days: 4']
    """
    data = structured(output)
    if not isinstance(data, str):
        return [_field(place, leaf) for place, leaf in leaves(data) if leaf is not None] or [render(output)]
    found: list[str] = []
    for line in _rows_named([_MARKUP.sub(" ", line) for line in data.splitlines()]):
        pieces = [piece.strip() for piece in _SENTENCE_ENDS.split(_LINE_BEGINS.sub("", line).strip(" *_")) if piece]
        is_item = len(pieces) == 1 and _ITEM.match(line) and not pieces[0].endswith((",", ":"))  # however short, a list claims it
        found += pieces if is_item else filter(_says_something, pieces)
    return [clause for sentence in found for clause in _clauses(sentence)] or [data.strip()]


def _clauses(sentence: str) -> list[str]:
    """The statements that semicolons join: beside a right one, the model overlooks a wrong one. Short parts are items of a list."""
    parts = sentence.split("; ")
    return parts if all(len(part.split()) > 3 for part in parts) else [sentence]


def _rows_named(lines: Sequence[str]) -> list[str]:
    """The lines; in those of a table the cells have the names of their columns, without which a row says nothing."""
    found: list[str] = []
    head: list[str] = []
    for line in lines:
        cells = _CELLS.split(line.strip().strip("|").strip())
        if len(cells) < 2 or len(cells) != len(head):
            head = cells if len(cells) > 1 and not any(char.isdigit() for char in line) else []
            found.append(line)
        elif any(char.isalnum() for char in line):
            found.append(", ".join(f"{name}: {cell}" for name, cell in zip(head, cells, strict=True) if cell))
        else:  # the rule below the names
            found.pop()
    return found


def _field(place: str, leaf: Any) -> str:
    key = re.sub(r"\[\d+\]", "", place).rpartition(".")[2].replace("_", " ")
    return f"{key}: {render(leaf)}" if key else render(leaf)


def _says_something(piece: str) -> bool:
    """No greeting, heading or table rule: a number, or some words that do not only lead to what follows."""
    if any(char.isdigit() for char in piece):
        return True
    return len(piece.split()) > 3 and piece[-1] not in ",:" if piece.isascii() or " " in piece else len(piece) > 3


def passages(given: str, claim: str, room: int = _GIVEN_CHARS_MAX) -> str:
    """As much of `given` as fits: the lines and sentences that share most of their rarer words with `claim`, in their order."""
    if len(given) <= room:
        return given
    pieces = [piece for line in given.splitlines() for piece in _SENTENCE_ENDS.split(line) if piece and piece.strip()]
    words = [set(_words(piece)) for piece in pieces]
    count = Counter(word for one in words for word in one)
    wanted = set(_words(claim))
    order = sorted(range(len(pieces)), key=lambda at: -sum(1 / count[word] for word in words[at] & wanted))
    chosen: list[int] = []
    for at in order:
        room -= len(pieces[at]) + 1
        if room < 0 and chosen:
            break
        chosen.append(at)
    return "\n".join(pieces[at] for at in sorted(chosen))


@for_any_size
def spellings(given: str) -> dict[Hashable, str]:
    """How the source spells each of its values, by what it means."""
    found: dict[Hashable, str] = {}
    for value in mentions(given, decimal_mark=decimal_mark_of(given)):
        if not value.in_words:
            without = ((None, month, day) for _, month, day in value.days), ((number, "") for number in value.values)
            for meaning in (*_meanings(value), *chain(*without)):  # a claim may leave out the year or the unit, but add none
                found.setdefault(meaning, value.text.rstrip("."))
    return found


@for_any_size
def as_given(claim: str, spelled: Mapping[Hashable, str]) -> str:
    """The claim with its values spelled as the source has them, 2025-07-31 as July 31, 2025: the model reads words, not values."""
    claim = " ".join(claim.split())
    end = len(claim)
    for value in sorted(mentions(claim), key=lambda one: -one.start):
        stated = value.text.rstrip(".")
        same = next((spelled[meaning] for meaning in _meanings(value) if meaning in spelled), None)
        if same is not None and not value.in_words and claim.startswith(stated, value.start) and value.start + len(stated) <= end:
            claim, end = claim[: value.start] + same + claim[value.start + len(stated) :], value.start
    return claim


def _meanings(value: Mention) -> Iterator[Hashable]:
    yield from value.days
    yield from ((number, unit) for number in value.values for unit in value.units - ANY_UNIT or ("",))
    if value.minute is not None:
        yield value.minute
    if value.code:
        yield value.code


def _words(text: str) -> list[str]:
    return [word.casefold() for word in _WORD.findall(text)]


class Finding(NamedTuple):
    """The claim of an output that its sources support least, and how likely it is wrong."""

    claim: str
    wrong: float
    contradicts: bool


def worst_claim(model: ModelName, request: VerifyInput) -> Finding:
    """Reads every claim of the output beside what the step was given; blocks."""
    given = _UNQUOTED.sub("", request_text(request).replace("}, {", "\n"))
    found = claims(request.output)[:_CLAIMS_MAX]
    spelled = spellings(given)
    said = [as_given(claim, spelled) for claim in found]
    readings = model.read([(passages(given, claim), claim) for claim in said])
    # The model overlooks terse notes among others. Only what they confirm counts: without the rest they seem to contradict much.
    untold = [at for at, reading in enumerate(readings) if reading.contradicted < 0.5 < _wrong(found[at], reading)]
    for at, again in zip(untold, model.read([(passages(given, said[at], _NEAREST_CHARS_MAX), said[at]) for at in untold]), strict=True):
        if again.entailed > 0.5:
            readings[at] = again
    wrong = [_wrong(claim, reading) for claim, reading in zip(found, readings, strict=True)]
    worst = max(range(len(found)), key=wrong.__getitem__)
    return Finding(found[worst], wrong[worst], readings[worst].contradicted >= 0.5)


def hint_about(claim: str) -> str:
    """What a retry or a person is told about the claim that fits least."""
    return f"Check this against what was given: {quoted(claim, max_chars=_QUOTED_CHARS_MAX)}"


def evidence_about(claim: str) -> str:
    """Return the line of evidence that names the least supported claim."""
    return evidence_line("least supported", quoted(claim, max_chars=_QUOTED_CHARS_MAX))


def _wrong(claim: str, reading: Reading) -> float:
    """How likely a claim is wrong."""
    untold = _UNTOLD if all(_NO_STATEMENT.match(clause) for clause in claim.split("; ")) else _UNTOLD_STATEMENT
    return reading.contradicted + untold * max(0.0, 1.0 - reading.entailed - reading.contradicted)


class EntailmentVerifier(Verifier):
    """Compares every claim of an output with what the step was given, and names the one that fits least.

    Such a model alone is not sure enough to reject: where it doubts, it abstains with a hint, and the next verifier or a person decides.
    It rejects what `check`, a deterministic verifier, objects to as well (default: `GroundingVerifier()`), and passes what neither doubts.
    What only the check rejects is left to others, too. It doubts an output if a claim is wrong with a probability over `doubt_over`.

    `model` is the id of an entailment model on Hugging Face's hub, or a directory with one. It is loaded with the first verdict.

    It knows no facts of the world and does not compute: sums, weekdays and the like are for `RecomputeVerifier`.
    """

    def __init__(
        self,
        model: str | os.PathLike[str] = JUDGE,
        *,
        check: Verifier | None = None,
        doubt_over: float = DOUBT_OVER,
        revision: str = "",
    ) -> None:
        if not 0.0 <= doubt_over <= 1.0:
            raise InvalidConfig(f"doubt_over={doubt_over} must be a probability from 0 to 1")
        self._model = ModelName.of(model, revision)
        if check is None and missing_modules("grounding"):
            require_extra("EntailmentVerifier", "judge")  # includes grounding, so that one command installs everything
        self._check = check if check is not None else GroundingVerifier()
        self._doubt_over = doubt_over

    @settable
    def name(self) -> str:
        return "entailment"

    @property
    def identity(self) -> str:
        return f"entailment({self._model}, doubt_over={self._doubt_over:g}, check={self._check.identity})"

    def missing(self) -> tuple[str, ...]:
        return (*missing_packages(), *self._check.missing())

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        if request.says_nothing:
            return VerificationResult.fail(ErrorType.INCOMPLETE, reasoning="the output is empty", verifier=self.name, is_fact=True)
        started = time.perf_counter()
        checked = await ask(self._check, request)
        if checked.kind is VerdictKind.FAULT:
            return checked
        found = await in_thread(worst_claim, self._model, request)
        return self._verdict(checked, found, checked.cost + Cost(0, 0.0, time.perf_counter() - started))

    def _verdict(self, checked: VerificationResult, found: Finding, cost: Cost) -> VerificationResult:
        doubts = found.wrong > self._doubt_over
        said: dict[str, Any] = {"verifier": self.name, "cost": cost, "evidence": (evidence_about(found.claim), *checked.evidence)}
        reasoning = f"its least supported claim is wrong with probability {found.wrong:.2f}"
        if not doubts and checked.kind is not VerdictKind.REJECT:
            return VerificationResult.ok(confidence=1.0 - found.wrong, reasoning=reasoning, **said)
        hint = hint_about(found.claim) if doubts else checked.hint
        if doubts and not checked.passed:
            kind = ErrorType.CONTRADICTION if found.contradicts else ErrorType.HALLUCINATION
            reasoning = f"{reasoning}; {checked.verifier}: {checked.reasoning}"
            return VerificationResult.fail(kind, confidence=found.wrong, hint=hint, reasoning=reasoning, **said)
        who = f"only {checked.verifier} objects: {checked.reasoning}" if not doubts else f"{checked.verifier} has no objection"
        return VerificationResult.abstain(f"{reasoning}; {who}", confidence=found.wrong, hint=hint, **said)
