"""Converts labelled outputs to (evidence, sentence) training pairs."""

from __future__ import annotations

import itertools
import math
import random
import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from agentraft_ray.evaluation._training.dataset import LabelledOutput
from agentraft_ray.verifier._evidence import Evidence, sentences
from agentraft_ray.verifier._terms import terms

# The number of supported examples for each unsupported example in an epoch.
_SUPPORTED_PER_UNSUPPORTED = 2
_SYNTHETIC_PER_UNSUPPORTED = 0.2
# The number of sentences to consider in a wrong output that has no labelled spans.
_MAX_CANDIDATES = 12

_NUMBER = re.compile(r"(?<![\w.,:#])\d+(?:[.,]\d+)*(?![\w:])")
_NEGATION = re.compile(r"(?<=\w) not\b(?! only)")
_AUXILIARY = re.compile(r"\b(?:is|are|was|were|will|must|should)\b(?! not\b)(?= )")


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
