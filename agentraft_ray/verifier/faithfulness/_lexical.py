"""The scores of `FaithfulnessVerifier`: a logistic regression on word overlap."""

import functools
import heapq
import itertools
import math
import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from agentraft_ray._values.quoting import offending_values
from agentraft_ray.taxonomy import VerdictKind, VerificationResult
from agentraft_ray.verifier._evidence import Evidence
from agentraft_ray.verifier._function_words import (
    FUNCTION_WORDS,
    LANGUAGE_MARKERS,
    NEGATIONS,
    REPORTING_WORDS,
)
from agentraft_ray.verifier._terms import content_terms, stem, words

# Only this many sentences count, because a sum over all sentences would reject every long output.
_COUNTED_SENTENCES = 5
# The total risk that gives a score of 0.5. About a tenth of correct outputs exceed it.
_RISK_AT_HALF = 1.2
_SMOOTHING = 2  # added to the denominator of a share, so that a very short sentence is not extreme
_MIN_LANGUAGE_MARKERS = 3
_MIN_LANGUAGE_SHARE = 0.1
_LANGUAGE_SAMPLE_LINES = 60
_FIRST_NON_LATIN = "\u0370"
# The last word of a key identifies its field only if it has this many characters, unlike the "out"
# of "take out".
_MIN_HEAD_CHARS = 5
_NEGATION_REACH = 5  # The number of words after a key in which a negation counts.
_REPORTING = frozenset(map(stem, REPORTING_WORDS))
_UNCERTAIN = frozenset(map(stem, ("information", "unknown", "specified", "unclear", "mentioned")))
_CLAUSE_END = re.compile(
    r";|\b(?:but|while|although|though|however|whereas|aber|pero|mais)\b", re.IGNORECASE
)


class Features(NamedTuple):
    """The inputs of the regression for one sentence, or their weights.

    Attributes:
        new_words: The logarithm of 1 plus the number of content words that are in no source.
        new_pairs: The share of adjacent words that are not adjacent in any source.
        unrelated_pairs: The share of adjacent, known content words that never occur in the same
            line.
        unknown_value: 1 if grounding rejects a value or quotation in the sentence.
        doubted_value: 1 if the grounding check is uncertain about a name or value in the sentence,
            but does not reject it.
        field_conflict: 1 if the sentence contradicts a true or false field, or makes a statement
            about a null field.
        field_in_text: 1 if other lines also mention that field, and may support the sentence.
        from_record: 1 if the sources are largely records. A faithful sentence about a record has
            more new words.
    """

    new_words: float = 0.0
    new_pairs: float = 0.0
    unrelated_pairs: float = 0.0
    unknown_value: float = 0.0
    doubted_value: float = 0.0
    field_conflict: float = 0.0
    field_in_text: float = 0.0
    from_record: float = 0.0


# Printed by `python -m benchmarks verifiers fit-faithfulness`.
WEIGHTS = Features(
    new_words=1.05,
    new_pairs=2.26,
    unrelated_pairs=1.00,
    unknown_value=2.88,
    doubted_value=1.29,
    field_conflict=3.91,
    field_in_text=-1.18,
    from_record=-1.50,
)
BIAS = -4.38


class ScoredSentence(NamedTuple):
    """A sentence with its features."""

    text: str
    features: Features

    @property
    def log_odds(self) -> float:
        """The log odds that the sentence is unsupported."""
        return BIAS + sum(
            weight * value for weight, value in zip(WEIGHTS, self.features, strict=True)
        )


def sentence_risk(log_odds: float, has_unknown_value: float) -> float:
    """Return a sentence's risk, ``-log(P(supported))``.

    A value that the grounding check rejects is enough to put the output's score above 0.5.
    """
    return max(math.log1p(math.exp(log_odds)), 1.05 * _RISK_AT_HALF if has_unknown_value else 0.0)


def output_score(risks: Iterable[float]) -> float:
    """Combine sentence risks into an output score in [0, 1). Higher is more suspect."""
    total = sum(heapq.nlargest(_COUNTED_SENTENCES, risks))
    return total / (total + _RISK_AT_HALF)


def score_sentences(
    sentences: Sequence[str], evidence: Evidence, grounding: VerificationResult
) -> list[ScoredSentence]:
    """Score the sentences of an output, given its grounding verdict.

    Word overlap is ignored for translated sentences.
    """
    index = _index_of(evidence)
    is_translated = is_translation(sentences, evidence)
    scored = [
        ScoredSentence(
            text,
            Features()
            if is_translated and not index.shares_language(text)
            else index.features(text),
        )
        for text in sentences
    ]
    doubts = [
        line
        for line in grounding.evidence
        if grounding.kind is not VerdictKind.REJECT or line.startswith("name")
    ]
    with_doubt = _containing(sentences, doubts)
    with_value = _containing(sentences, [line for line in grounding.evidence if line not in doubts])
    # The rejected value was masked as a credential, so blame the most suspect sentence.
    if grounding.kind is VerdictKind.REJECT and not with_value:
        with_value = {max(range(len(scored)), key=lambda at: scored[at].log_odds)}
    return [
        sentence._replace(
            features=sentence.features._replace(
                unknown_value=at in with_value, doubted_value=at in with_doubt
            )
        )
        for at, sentence in enumerate(scored)
    ]


def is_translation(sentences: Sequence[str], evidence: Evidence) -> bool:
    """Return whether the sentences are in a language or script that the sources hardly use."""
    used = _languages(sentences)
    index = _index_of(evidence)
    return min(used.total(), index.languages.total()) >= _MIN_LANGUAGE_MARKERS and not index.uses(
        used.most_common(1)[0][0]
    )


def _languages(lines: Iterable[str]) -> Counter[str]:
    found = (
        unicodedata.name(word[0], "").partition(" ")[0]
        if word[0] >= _FIRST_NON_LATIN
        else LANGUAGE_MARKERS.get(word.lower())
        for line in lines
        for word in words(line)
    )
    return Counter(language for language in found if language and language != "LATIN")


def _containing(sentences: Sequence[str], findings: Sequence[str]) -> set[int]:
    """Return the positions of the sentences that contain a value named in `findings`."""
    patterns = [
        re.compile(rf"(?<!\d)(?<!\d[.,]){re.escape(value)}(?![.,]?\d)")
        for value in offending_values(findings)
    ]
    return {
        at for at, text in enumerate(sentences) if any(pattern.search(text) for pattern in patterns)
    }


class _Field(NamedTuple):
    """A boolean or null field, identified by the distinctive words of its key."""

    key: tuple[str, ...]
    value: bool | None

    def position_in(self, clause: Sequence[str], stems: Sequence[str]) -> int | None:
        head = stem(self.key[-1])
        if head in stems and (
            len(self.key[-1]) >= _MIN_HEAD_CHARS or all(stem(word) in stems for word in self.key)
        ):
            return stems.index(head)
        compound = "".join(self.key)
        return clause.index(compound) if compound in clause else None

    def conflicts_with(self, clause: Sequence[str], stems: Sequence[str]) -> bool:
        at = self.position_in(clause, stems)
        if at is None:
            return False
        if self.value is None:
            return _UNCERTAIN.isdisjoint(stems)
        after = itertools.takewhile(lambda word: word != "and", clause[at : at + _NEGATION_REACH])
        return self.value == _is_negated([*clause[:at], *after])


def _fields(flags: Iterable[tuple[str, bool | None]]) -> list[_Field]:
    """Return the boolean and null fields that have exactly one value.

    A key with several values belongs to different records, which cannot be told apart.
    """
    values: dict[tuple[str, ...], set[bool | None]] = defaultdict(set)
    for key, value in flags:
        parts = [word.lower() for word in words(key)]
        if not _is_negated(parts):
            values[tuple(word for word in parts if word not in FUNCTION_WORDS)].add(value)
    uses = Counter(word for key in values for word in key)
    return [
        _Field(tuple(word for word in key if uses[word] == 1) or key, *found)
        for key, found in values.items()
        if key and len(found) == 1
    ]


def _is_negated(text: Iterable[str]) -> bool:
    return any(word.lower() in NEGATIONS for word in text)


class _Index:
    """The parts of the sources that the features need, computed once for all outputs."""

    def __init__(self, evidence: Evidence) -> None:
        self._evidence = evidence
        self._pairs = {pair for line in evidence.terms for pair in itertools.pairwise(line)}
        self._fields = _fields(evidence.flags)
        self.languages = _languages(
            evidence.lines[:: 1 + len(evidence.lines) // _LANGUAGE_SAMPLE_LINES]
        )

    def uses(self, language: str) -> bool:
        return self.languages[language] >= _MIN_LANGUAGE_SHARE * self.languages.total()

    def shares_language(self, text: str) -> bool:
        return any(self.uses(language) for language, _ in _languages([text]).most_common(1))

    def features(self, text: str) -> Features:
        postings = self._evidence.postings
        content = content_terms(text)
        new = {
            term
            for term in content
            if term not in postings and term not in _REPORTING and not term[0].isdecimal()
        }
        known_pairs = [
            pair
            for pair in itertools.pairwise(content)
            if pair[0] in postings and pair[1] in postings
        ]
        conflicts = list(self._conflicts(text))
        return Features(
            new_words=math.log1p(len(new)),
            new_pairs=_share(
                [pair not in self._pairs for pair in itertools.pairwise(map(stem, words(text)))]
            ),
            unrelated_pairs=_share(
                [set(postings[first]).isdisjoint(postings[second]) for first, second in known_pairs]
            ),
            field_conflict=bool(conflicts),
            field_in_text=bool(conflicts)
            and all(len(postings.get(stem(field.key[-1]), ())) > 1 for field in conflicts),
            from_record=self._evidence.is_record,
        )

    def _conflicts(self, text: str) -> Iterator[_Field]:
        if not self._fields:
            return
        for part in _CLAUSE_END.split(text):
            clause = [word.lower() for word in words(part)]
            stems = [stem(word) for word in clause]
            yield from (field for field in self._fields if field.conflicts_with(clause, stems))


_index_of = functools.lru_cache(maxsize=8)(_Index)


def _share(flags: Sequence[bool]) -> float:
    return sum(flags) / (len(flags) + _SMOOTHING)
