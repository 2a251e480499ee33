"""A verifier that checks whether each sentence of an output is supported by its sources."""

# `inspect.signature` would fail on the names that only type checkers import.
from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Any, NamedTuple

from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.extras import require_extra
from agentraft_ray._values.content import leaves, parse_if_json
from agentraft_ray._values.quoting import evidence_line, quote_value
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import ErrorType, VerdictKind, VerificationResult
from agentraft_ray.verifier._base import VerifyInput, is_empty, nonblocking, read_in_time, settable
from agentraft_ray.verifier._calling import with_remaining_time
from agentraft_ray.verifier._evidence import Evidence, sentences
from agentraft_ray.verifier._files import binary_files, unless_unread
from agentraft_ray.verifier._threshold import DEFAULT_THRESHOLD, ThresholdVerifier
from agentraft_ray.verifier._trace_sources import SUSPECT_SENTENCE
from agentraft_ray.verifier.faithfulness._lexical import (
    BIAS,
    WEIGHTS,
    ScoredSentence,
    is_translation,
    output_score,
    score_sentences,
    sentence_risk,
)
from agentraft_ray.verifier.grounding import GroundingVerifier
from agentraft_ray.verifier.grounding._verifier import given_to

if TYPE_CHECKING:
    from agentraft_ray._serving.settings import EngineSettings
    from agentraft_ray.verifier.vllm._model_verifier import ModelVerifier


_MAX_QUOTED_CHARS = 200
_ON_VLLM = "vllm:"


class _Reading(NamedTuple):
    """The scores of an output's sentences. `paths` maps each sentence to its path in a record."""

    scored: list[ScoredSentence]
    is_translation: bool
    paths: dict[str, str]


class FaithfulnessVerifier(ThresholdVerifier):
    """A verifier that scores how well the sources support an output.

    Its hint quotes the least supported part. As in `GroundingVerifier`, the sources are the goals,
    the inputs, earlier outputs, and the tool results in the trace. Sources and output can be text
    or records.

    Without a model, it compares the words of each sentence with the sources. It finds added
    content, unknown values, and statements that contradict true, false or null fields. It misses
    changes that reuse the words of the sources, such as a dropped "not" or two swapped names.

    A span model reads the sources and the output, and gives each token of the output a risk. The
    score is the highest risk. Long sources are read in windows, any of which can support a token.

    The score ranks outputs and is not a probability. Its distribution depends on the step, so
    calibrate a threshold for each step.

    The two labels of a span model must be `supported` and `unsupported`, `LABEL_0` and `LABEL_1` in
    that order, or synonyms such as `clean` and `hallucinated`. The hint quotes up to three spans,
    and the inbox marks them. A record is read as one line for each value, and a long output is read
    in parts. A window has at most 8,192 tokens, so a sentence that needs two distant passages can
    be a false alarm. The verifier abstains on more than 64 pairs of a window and a part, on more
    than 2,000,000 characters, and on a PDF or an image.

    The scores without a model were fitted on English. If the output is in another language than the
    sources, only values and names are checked.

    Without a model, the verifier needs no account or download.

    Args:
        model: The folder, Hugging Face id or object store URL of a span model: a model of
            ``agentraft verifier train --method spans``, or a token classifier in LettuceDetect's
            format. It runs on the CPU of the process that verifies. With the prefix ``vllm:``, it
            runs on vLLM. `VLLMVerifier` takes the same address with the settings of that server.
        pass_threshold: The lowest confidence that passes. Defaults to the threshold that training
            has stored, or else to 0.5.

    Raises:
        InvalidConfig: An argument is invalid, or the model is missing or of another kind.
        MissingExtra: The extra ``grounding`` is not installed, and there is no model.

    Notes:
        A span model replaces the comparison of words. To use both, give the step both verifiers.
        Its stored threshold stops about 10 % of the right outputs that resemble its labels. On a
        CPU, it needs the extra `encoder`, and a verdict takes seconds.
    """

    _model: ModelVerifier | None = None

    def __init__(
        self, *, model: str | os.PathLike[str] | None = None, pass_threshold: float | None = None
    ) -> None:
        if model is None:
            require_extra("FaithfulnessVerifier", "grounding")
            self._grounding = GroundingVerifier()
        else:
            self._model = _open_model(model, pass_threshold)
            pass_threshold = self._model.pass_threshold
        self._set_threshold(pass_threshold)

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts."""
        return "faithfulness" if self._model is None else self._model.name

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings."""
        if self._model is not None:
            return self._model.identity
        weights = ",".join(f"{weight:g}" for weight in (*WEIGHTS, BIAS))
        return f"faithfulness(weights=[{weights}], pass_threshold={self._threshold:g})"

    @settable
    def is_judge(self) -> bool:
        """Whether a model gives the verdicts."""
        return self._model is not None or super().is_judge

    def engines(self) -> tuple[EngineSettings, ...]:
        """Return the settings of the model's vLLM server, if it has one."""
        return () if self._model is None else self._model.engines()

    def missing(self) -> tuple[str, ...]:
        """Return a message if this process lacks the packages that run the model."""
        return () if self._model is None else self._model.missing()

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Score the output against the sources, and apply the threshold."""
        if self._model is not None:
            return await self._model.verify(request)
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
            self, with_remaining_time(request, started), lambda: self._read(request, grounding)
        )
        if isinstance(reading, VerificationResult):
            return reading
        if not reading.scored:
            if grounding.passed and all(
                is_empty(leaf) for _, leaf in leaves(parse_if_json(request.output))
            ):
                return VerificationResult.ok(
                    reasoning="the output makes no statement", verifier=self.name
                )
            return VerificationResult.abstain(
                "the output has no words or values to compare with the sources", verifier=self.name
            )
        return self._verdict(reading, grounding)

    def _read(self, request: VerifyInput, grounding: VerificationResult) -> _Reading:
        paths = {sentence.text: sentence.path for sentence in sentences(request.output)}
        texts = list(paths)
        evidence = Evidence.of(request)
        scored = score_sentences(texts, evidence, grounding) if texts else []
        return _Reading(scored, is_translation(texts, evidence), paths)

    def _verdict(self, reading: _Reading, grounding: VerificationResult) -> VerificationResult:
        risks = [
            sentence_risk(entry.log_odds, entry.features.unknown_value) for entry in reading.scored
        ]
        score = output_score(risks)
        worst = risks.index(max(risks))
        text = reading.scored[worst].text
        sentence = quote_value(text, path=reading.paths[text], max_chars=_MAX_QUOTED_CHARS)
        reasoning = f"score {score:.2f}; the least supported sentence is {sentence}"
        if reading.is_translation:
            reasoning += "; words were not compared, because the sources are in another language"
        is_ungrounded = grounding.kind is VerdictKind.REJECT
        details: dict[str, Any] = {
            "verifier": self.name,
            "reasoning": f"{reasoning}; {grounding.reasoning}" if is_ungrounded else reasoning,
            # Include a hint even for a pass, because a calibrated threshold may reject the output.
            "hint": f"{SUSPECT_SENTENCE} {sentence}"
            + (f" {grounding.hint}" if is_ungrounded else ""),
            "evidence": (evidence_line("least supported", sentence), *grounding.evidence),
        }
        if 1 - score >= self._threshold:
            # A low confidence lets the next tier read the output.
            if reading.is_translation:
                return VerificationResult.ok(
                    confidence=min(1 - score, max(self._threshold, DEFAULT_THRESHOLD)),
                    score=score,
                    **details,
                )
            return VerificationResult.ok(confidence=1 - score, **details)
        return VerificationResult.fail(ErrorType.HALLUCINATION, confidence=score, **details)


def _open_model(model: str | os.PathLike[str], pass_threshold: float | None) -> ModelVerifier:
    # A verifier without a model does not pay for these imports.
    from agentraft_ray._serving.encoders.in_process import InProcessModel  # noqa: PLC0415
    from agentraft_ray._serving.served_model import ServedModel  # noqa: PLC0415
    from agentraft_ray.verifier.vllm._judge import open_judge  # noqa: PLC0415
    from agentraft_ray.verifier.vllm._model_verifier import ModelVerifier  # noqa: PLC0415

    if not isinstance(model, str | os.PathLike):
        raise InvalidConfig(f"model must be a folder, a Hugging Face id or a URL, got {model!r}.")
    host: type[ServedModel] = InProcessModel
    if isinstance(model, str) and model.startswith(_ON_VLLM):
        host = ServedModel
        model = model.removeprefix(_ON_VLLM)
    judge = open_judge(model, "spans")
    return ModelVerifier(judge, host(judge.files, judge.settings({})), pass_threshold)
