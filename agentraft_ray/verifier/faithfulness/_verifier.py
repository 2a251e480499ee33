"""A verifier that checks whether each sentence of an output is supported by its sources."""

from __future__ import annotations

import itertools
import math
import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.extras import require_extra
from agentraft_ray._values.content import leaves, structured
from agentraft_ray._values.quoting import evidence_line, quoted
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import (
    Cost,
    ErrorType,
    VerdictKind,
    VerificationResult,
    VerifierFault,
)
from agentraft_ray.verifier._evidence import Evidence, sentences
from agentraft_ray.verifier._files import binary_files, unless_unread
from agentraft_ray.verifier._threshold import DEFAULT_THRESHOLD, ThresholdVerifier
from agentraft_ray.verifier._trace_sources import SUSPECT_SENTENCE
from agentraft_ray.verifier.base import (
    VerifyInput,
    is_empty,
    nonblocking,
    read_in_time,
    rest_of,
    settable,
    time_limit_s,
    undecided,
)
from agentraft_ray.verifier.faithfulness._lexical import (
    BIAS,
    WEIGHTS,
    ScoredSentence,
    edit_risk,
    is_translation,
    output_score,
    score_sentences,
    sentence_risk,
)
from agentraft_ray.verifier.faithfulness._pair_classifier import LocalPairClassifier, PairClassifier
from agentraft_ray.verifier.grounding import GroundingVerifier
from agentraft_ray.verifier.grounding._verifier import given_to

if TYPE_CHECKING:
    from agentraft_ray.verifier._engine_settings import EngineSettings

__all__ = ["FaithfulnessVerifier"]

_MAX_QUOTED_CHARS = 200
_MIN_PROBABILITY = 1e-4
# The weight of the label "neutral" is low, because inference models give it to many faithful
# paraphrases.
_NEUTRAL_WEIGHT = 0.3
# The weight of the model's log odds. A confident contradiction must outweigh any word overlap.
_INFERENCE_WEIGHT = 0.7
_FINE_TUNED_WEIGHT = 0.5
_LABELS = {
    **dict.fromkeys(("supported", "entailment"), "supported"),
    **dict.fromkeys(("unsupported", "not_entailment"), "unsupported"),
    "neutral": "neutral",
    "contradiction": "contradiction",
}


class _Reading(NamedTuple):
    """The sentence scores from the first stage, which compares words without a model.

    `pairs` holds the model's input for each selected sentence, and `paths` maps each sentence to
    its path in a record.
    """

    scored: list[ScoredSentence]
    pairs: dict[int, tuple[str, str]]
    is_translation: bool
    paths: dict[str, str]


class FaithfulnessVerifier(ThresholdVerifier):
    """A verifier that scores how well the sources support each sentence of an output.

    Its hint quotes the least supported sentence. As in `GroundingVerifier`, the sources are the
    goals, the inputs, earlier outputs, and the tool results in the trace. Sources and output can be
    text or records.

    The first stage needs no download. It finds added content, unknown values, and statements that
    contradict true, false or null fields. It misses changes that reuse the words of the sources,
    such as a dropped "not" or two swapped names. With `model`, a second stage reads the most
    suspect sentences with their evidence, and finds about half of those changes.

    The confidence ranks outputs and is not a probability. Its distribution depends on the step, so
    calibrate a threshold for each step.

    Args:
        model: A sequence classifier for (evidence, sentence) pairs, with the labels
            ``supported`` and ``unsupported`` or natural language inference labels. A directory or a
            Hugging Face ID (``name`` or ``name@revision``) runs in this process, and requires the
            extra ``judge``. A `VLLMPairClassifier` runs on a vLLM server.
        max_sentences: The number of sentences that the model reads in one output.
        pass_threshold: The lowest confidence that passes. Defaults to 0.5.

    Raises:
        InvalidConfig: An argument is invalid.
        MissingExtra: The extra ``grounding`` is not installed.
    """

    def __init__(
        self,
        model: str | os.PathLike[str] | PairClassifier | None = None,
        *,
        max_sentences: int = 4,
        pass_threshold: float | None = None,
    ) -> None:
        require_extra("FaithfulnessVerifier", "grounding")
        if max_sentences < 1:
            raise InvalidConfig(
                f"max_sentences must be at least 1, got {max_sentences}. Omit model to use the "
                "first stage alone."
            )
        self._grounding = GroundingVerifier()
        self._model: PairClassifier | None = None
        if isinstance(model, (str, os.PathLike)):
            self._model = LocalPairClassifier(model)
        elif model is not None:
            _meanings(model.labels)
            self._model = model
        self._max_sentences = max_sentences
        self._set_threshold(pass_threshold)

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts."""
        return "faithfulness"

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings."""
        weights = ",".join(f"{weight:g}" for weight in (*WEIGHTS, BIAS))
        model = (
            f", model={self._model.identity}, max_sentences={self._max_sentences}"
            if self._model
            else ""
        )
        return f"faithfulness(weights=[{weights}]{model}, pass_threshold={self._threshold:g})"

    def uses_model(self, criticality: Criticality) -> bool:
        """Return whether steps of this criticality need more than fixed rules."""
        return self._model is not None

    def missing(self) -> tuple[str, ...]:
        """Return one message for each package or credential that this process lacks."""
        return self._model.missing() if self._model else ()

    def engines(self) -> tuple[EngineSettings, ...]:
        """Return the settings of the vLLM servers that this verifier needs."""
        return self._model.engines() if self._model else ()

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Score each sentence against the sources, and apply the threshold."""
        verdict = await self._verify_text(request)
        if verdict.kind is not VerdictKind.REJECT or request.is_unexpectedly_empty:
            return verdict
        return unless_unread(verdict, await in_thread(lambda: binary_files(given_to(request))))

    async def _verify_text(self, request: VerifyInput) -> VerificationResult:
        started = time.monotonic()
        grounding = await self._grounding.verify(request)
        if not grounding.passed and not grounding.evidence:  # empty, too long, or an unread file
            return grounding.by(self.name)
        reading: _Reading | VerificationResult = await read_in_time(
            self, rest_of(request, started), lambda: self._read(request, grounding)
        )
        if isinstance(reading, VerificationResult):
            return reading
        if not reading.scored:
            if grounding.passed and all(
                is_empty(leaf) for _, leaf in leaves(structured(request.output))
            ):
                return VerificationResult.ok(
                    reasoning="the output makes no statement", verifier=self.name
                )
            return VerificationResult.abstain(
                "the output has no words or values to compare with the sources", verifier=self.name
            )
        if self._model is None or not reading.pairs:
            return self._verdict(reading, {}, grounding)
        timeout_s = time_limit_s(rest_of(request, started))
        return await self._ask_model(self._model, reading, grounding, timeout_s)

    def _read(self, request: VerifyInput, grounding: VerificationResult) -> _Reading:
        paths = {sentence.text: sentence.path for sentence in sentences(request.output)}
        texts, evidence = list(paths), Evidence.of(request)
        scored = score_sentences(texts, evidence, grounding) if texts else []
        chosen = _suspects(scored, evidence, self._max_sentences) if self._model else []
        return _Reading(
            scored,
            {at: (evidence.select(texts[at]), texts[at]) for at in chosen},
            is_translation(texts, evidence),
            paths,
        )

    async def _ask_model(
        self,
        model: PairClassifier,
        reading: _Reading,
        grounding: VerificationResult,
        timeout_s: float,
    ) -> VerificationResult:
        scores = await model.classify(list(reading.pairs.values()), timeout_s)
        if isinstance(scores, VerifierFault):
            return undecided(scores, "the model returned no scores", verifier=self.name)
        labels = _meanings(model.labels)
        shares = {
            at: dict(zip(labels, row, strict=True))
            for at, row in zip(reading.pairs, scores.probabilities, strict=True)
        }
        return replace(self._verdict(reading, shares, grounding), cost=Cost(scores.tokens))

    def _verdict(
        self,
        reading: _Reading,
        shares: Mapping[int, Mapping[str, float]],
        grounding: VerificationResult,
    ) -> VerificationResult:
        risks = [
            sentence_risk(_log_odds(entry, shares.get(at)), entry.features.unknown_value)
            for at, entry in enumerate(reading.scored)
        ]
        score, worst = output_score(risks), risks.index(max(risks))
        text = reading.scored[worst].text
        sentence = quoted(text, path=reading.paths[text], max_chars=_MAX_QUOTED_CHARS)
        reasoning = f"score {score:.2f}; the least supported sentence is {sentence}"
        if reading.is_translation:
            reasoning += "; words were not compared, because the sources are in another language"
        is_ungrounded = grounding.kind is VerdictKind.REJECT
        details: dict[str, Any] = {
            "verifier": self.name,
            "reasoning": f"{reasoning}; {grounding.reasoning}" if is_ungrounded else reasoning,
            # Include a hint even for a pass, because a calibrated threshold may reject the output.
            "hint": f"{SUSPECT_SENTENCE} {sentence}" + f" {grounding.hint}" * is_ungrounded,
            "evidence": (evidence_line("least supported", sentence), *grounding.evidence),
        }
        if 1 - score >= self._threshold:
            # A low confidence lets the next tier read the output.
            if reading.is_translation and not shares:
                return VerificationResult.ok(
                    confidence=min(1 - score, max(self._threshold, DEFAULT_THRESHOLD)),
                    score=score,
                    **details,
                )
            return VerificationResult.ok(confidence=1 - score, **details)
        is_contradicted = shares.get(worst, {}).get("contradiction", 0.0) > 0.5
        return VerificationResult.fail(
            ErrorType.CONTRADICTION if is_contradicted else ErrorType.HALLUCINATION,
            confidence=score,
            **details,
        )


def _suspects(scored: Sequence[ScoredSentence], evidence: Evidence, count: int) -> list[int]:
    """Return the positions of up to `count` sentences for the model to check.

    The selection alternates between the sentences with the most added content and those that most
    resemble an edited source line.
    """
    # Skip greetings and headings.
    statements = [
        at for at, sentence in enumerate(scored) if not sentence.text.endswith((",", ":"))
    ]
    added = sorted(statements, key=lambda at: -scored[at].log_odds)
    edited = sorted(statements, key=lambda at: -edit_risk(scored[at].text, evidence))
    return list(dict.fromkeys(itertools.chain(*zip(added, edited, strict=True))))[:count]


def _meanings(labels: Sequence[str]) -> list[str]:
    meanings = [_LABELS.get(label.lower(), "") for label in labels]
    if sorted(meanings) not in (
        ["supported", "unsupported"],
        ["contradiction", "neutral", "supported"],
        ["supported"],
        ["unsupported"],
    ):
        raise InvalidConfig(
            "The model's labels must be supported and unsupported, or entailment, neutral and "
            f"contradiction, got {', '.join(labels)}. Correct id2label in its config.json, or use "
            "another model."
        )
    return meanings


def _log_odds(sentence: ScoredSentence, shares: Mapping[str, float] | None) -> float:
    """Return the log odds that a sentence is unsupported, using the model's scores if any."""
    if shares is None:
        return sentence.log_odds
    if "neutral" in shares:
        weight, unsupported = (
            _INFERENCE_WEIGHT,
            shares["contradiction"] + _NEUTRAL_WEIGHT * shares["neutral"],
        )
    else:
        weight, unsupported = (
            _FINE_TUNED_WEIGHT,
            shares["unsupported"] if "unsupported" in shares else 1 - shares["supported"],
        )
    unsupported = min(max(unsupported, _MIN_PROBABILITY), 1 - _MIN_PROBABILITY)
    return (1 - weight) * sentence.log_odds + weight * math.log(unsupported / (1 - unsupported))
