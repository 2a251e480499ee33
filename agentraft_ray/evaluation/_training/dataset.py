"""Reads labelled outputs, and converts them to (evidence, sentence) training pairs."""

from __future__ import annotations

import hashlib
import itertools
import json
import math
import random
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from agentraft_ray._util.numbered_lines import numbered_lines
from agentraft_ray._values.content import strict_json
from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.evaluation._training.chats import numbered_lines
from agentraft_ray.verifier._evidence import Evidence, sentences
from agentraft_ray.verifier._terms import terms
from agentraft_ray.verifier.calibration import LabelledCase
from agentraft_ray.verifier.grounding import given_to

__all__ = [
    "Example",
    "LabelledOutput",
    "Pair",
    "Schedule",
    "corrupted",
    "examples_of",
    "read_outputs",
    "schedule",
    "split",
]

# The number of supported examples for each unsupported example in an epoch.
_SUPPORTED_PER_UNSUPPORTED = 2
_SYNTHETIC_PER_UNSUPPORTED = 0.2
# The number of sentences to consider in a wrong output that has no labelled spans.
_MAX_CANDIDATES = 12
_METADATA = ("id", "set", "model")
_LABELS = {"supported": ErrorType.NONE, "unsupported": ErrorType.HALLUCINATION}

_NUMBER = re.compile(r"(?<![\w.,:#])\d+(?:[.,]\d+)*(?![\w:])")
_NEGATION = re.compile(r"(?<=\w) not\b(?! only)")
_AUXILIARY = re.compile(r"\b(?:is|are|was|were|will|must|should)\b(?! not\b)(?= )")


class LabelledOutput(NamedTuple):
    """A labelled case, with the character spans of its unsupported parts if known."""

    case: LabelledCase
    spans: tuple[tuple[int, int], ...] = ()

    @property
    def document(self) -> str:
        """The source document's key: the case's group, or else a digest of its sources."""
        # The group of a logged case distinguishes questions about one document.
        if self.case.group and not self.case.pipeline:
            return self.case.group
        goal, step_goal, *sources = given_to(self.case.request)
        text = json.dumps(
            sources if any(sources) else [goal, step_goal], sort_keys=True, default=str
        )
        return hashlib.sha256(text.encode()).hexdigest()[:16]


class Pair(NamedTuple):
    """One classifier input: a sentence and the evidence selected for it."""

    evidence: str
    sentence: str


class Example(NamedTuple):
    """A training example: a group of (evidence, sentence) pairs with one label.

    A supported example has a single pair. In an unsupported example, at least one sentence is not
    supported by its evidence.
    """

    pairs: tuple[Pair, ...]
    is_unsupported: bool


class Schedule(NamedTuple):
    """The training examples for all epochs.

    Attributes:
        examples: The examples. Unsupported ones are more frequent here than in the data.
        log_odds_shift: The amount by which that sampling raises the log odds of "unsupported".
    """

    examples: list[Example]
    log_odds_shift: float


def read_outputs(path: Path) -> list[LabelledOutput]:
    """Return the outputs in a JSONL file, which may be compressed with gzip.

    Raises:
        InvalidConfig: A line is invalid, or the compressed data is damaged.
        OSError: The file cannot be read.
    """
    outputs = []
    for number, line in numbered_lines(path):
        try:
            outputs.append(_output(strict_json(line.decode("utf-8-sig"))))
        except (ValueError, TypeError) as error:
            raise InvalidConfig(f"{path}, line {number}: {error}") from None
    return outputs


def _output(row: Any) -> LabelledOutput:
    if not isinstance(row, dict) or "output" not in row or ("label" in row) == ("wrong" in row):
        raise ValueError('a line must be an object with "output" and either "label" or "wrong".')
    fields = {
        key: value
        for key, value in row.items()
        if key not in (*_METADATA, "sources", "spans", "wrong")
    }
    if "wrong" in row:
        if not isinstance(row["wrong"], bool):
            raise TypeError(f'"wrong" must be true or false, got {row["wrong"]!r:.40}.')
        fields["label"] = "unsupported" if row["wrong"] else "supported"
    label = str(fields["label"])
    if label not in (*_LABELS, *ErrorType):
        raise ValueError(
            f'"label" must be one of {", ".join([*_LABELS, *ErrorType])}, got '
            f"{fields['label']!r:.40}."
        )
    fields["label"] = _LABELS.get(label, label)
    if "sources" in row:
        if "inputs" in row or not row["sources"]:
            raise ValueError(
                '"sources" must be a non-empty text, list or object, and cannot be combined with '
                '"inputs".'
            )
        fields["inputs"] = (
            row["sources"] if isinstance(row["sources"], dict) else {"sources": row["sources"]}
        )
    case = LabelledCase.from_dict(fields)
    if not any(given_to(case.request)):
        raise ValueError('the output has no sources to be compared with. Add "sources".')
    return LabelledOutput(case, _spans(row.get("spans") or [], case))


def _spans(spans: Any, case: LabelledCase) -> tuple[tuple[int, int], ...]:
    output = case.request.output
    if spans and (case.is_right or not isinstance(output, str)):
        raise ValueError(
            '"spans" is allowed only if the output is a string that is labelled as wrong. Remove '
            '"spans" or correct the label.'
        )
    for span in spans if isinstance(spans, list) else [spans]:
        is_pair = (
            isinstance(span, list)
            and len(span) >= 2
            and all(type(offset) is int for offset in span[:2])
        )
        if not is_pair or not 0 <= span[0] < span[1] <= len(output):
            raise ValueError(
                f"a span must be [start, end] with 0 <= start < end <= {len(output)} "
                f"(characters), got {span!r:.40}."
            )
    return tuple((span[0], span[1]) for span in spans)


def split(
    outputs: Sequence[LabelledOutput], holdout: float
) -> tuple[list[LabelledOutput], list[LabelledOutput]]:
    """Split outputs by source document into a training set and a held-out set.

    `holdout` is the fraction of documents to hold out. The order of the input does not affect the
    split.
    """
    documents = [output.document for output in outputs]
    ordered = sorted(
        set(documents), key=lambda document: hashlib.sha256(f"holdout {document}".encode()).digest()
    )
    held_out = set(ordered[: math.ceil(len(ordered) * holdout)])
    parts: tuple[list[LabelledOutput], list[LabelledOutput]] = ([], [])
    for output, document in zip(outputs, documents, strict=True):
        parts[document in held_out].append(output)
    return parts


def examples_of(output: LabelledOutput) -> list[Example]:
    """Convert a labelled output to training examples, one for each sentence.

    An output that is labelled as wrong, but has no marked sentence, becomes a single example.
    """
    request = output.case.request
    evidence, found = Evidence.of(request), sentences(request.output)
    pairs = [Pair(evidence.select(sentence.text), sentence.text) for sentence in found]
    marked = [
        any(start < sentence.end and sentence.start < end for start, end in output.spans)
        for sentence in found
    ]
    if output.case.is_right or any(marked):
        return [Example((pair,), is_marked) for pair, is_marked in zip(pairs, marked, strict=True)]
    candidates = sorted(pairs, key=_count_new_words, reverse=True)[:_MAX_CANDIDATES]
    return [Example(tuple(candidates), True)] if candidates else []


def _count_new_words(pair: Pair) -> int:
    return len(set(terms(pair.sentence)) - set(terms(pair.evidence)))


def schedule(examples: Iterable[Example], epochs: int, rng: random.Random) -> Schedule:
    """Return the training examples for all epochs.

    Each epoch has all unsupported examples, a new sample of the supported ones, and corrupted
    copies of some of that sample. Most sentences are supported and easy, so sampling saves most of
    the time. The copies add changed numbers and negations, which are rare in real outputs.
    """
    supported: list[Example] = []
    unsupported: list[Example] = []
    for example in dict.fromkeys(examples):
        (unsupported if example.is_unsupported else supported).append(example)
    rng.shuffle(supported)
    count = min(
        len(supported),
        _SUPPORTED_PER_UNSUPPORTED * sum(len(example.pairs) for example in unsupported),
    )
    sampled = list(itertools.islice(itertools.cycle(supported), count * epochs))
    copies = (
        Example((copy,), True) for example in sampled if (copy := corrupted(example.pairs[0], rng))
    )
    synthetic = itertools.islice(
        copies, round(_SYNTHETIC_PER_UNSUPPORTED * len(unsupported) * epochs)
    )
    return Schedule([*unsupported * epochs, *sampled, *synthetic], math.log(len(supported) / count))


def corrupted(pair: Pair, rng: random.Random) -> Pair | None:
    """Return the pair with one number replaced or one English verb negated.

    Return None if the evidence would not reveal the change.
    """
    if pair.sentence.endswith(":") or _count_new_words(pair) > len(terms(pair.sentence)) / 3:
        return None
    edits = list(_edits(pair, rng))
    if not edits:
        return None
    match, replacement = rng.choice(edits)
    return Pair(
        pair.evidence, pair.sentence[: match.start()] + replacement + pair.sentence[match.end() :]
    )


def _edits(pair: Pair, rng: random.Random) -> Iterator[tuple[re.Match[str], str]]:
    known = _NUMBER.findall(pair.evidence)
    for match in _NUMBER.finditer(pair.sentence):
        if match[0] in known:
            changed = rng.choice("123456789".replace(match[0][0], "")) + match[0][1:]
            yield (
                match,
                rng.choice(
                    [
                        changed,
                        *(
                            other
                            for other in known
                            if other != match[0] and len(other) == len(match[0])
                        ),
                    ]
                ),
            )
    if negation := _NEGATION.search(pair.sentence):
        yield negation, ""
    elif auxiliary := _AUXILIARY.search(pair.sentence):
        yield auxiliary, f"{auxiliary[0]} not"
