"""A verifier that runs an error classifier or an instruct model on vLLM."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple, Unpack

from agentraft_ray._providers import LOCAL, MODEL_VARIABLE, PROVIDER_VARIABLE
from agentraft_ray._util.blocking import in_thread
from agentraft_ray.errors import BudgetExhausted, InvalidConfig, VerifierUnavailable
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.taxonomy import Cost, ErrorType, FaultKind, VerificationResult, VerifierFault
from agentraft_ray.verifier._engine_settings import EngineOptions, EngineSettings, Scores
from agentraft_ray.verifier._files import abstention
from agentraft_ray.verifier._prompt import PASS, JudgeSources
from agentraft_ray.verifier._threshold import ThresholdVerifier
from agentraft_ray.verifier.base import (
    Spending,
    VerifyInput,
    empty_rejection,
    nonblocking,
    settable,
    time_limit_s,
    undecided,
)
from agentraft_ray.verifier.vllm._prompts import MAX_WINDOWS
from agentraft_ray.verifier.vllm._served_model import ServedModel

__all__ = ["VLLMVerifier"]

_MIN_TIMEOUT_S = 0.001


class _WorstWindow(NamedTuple):
    """The scores of the part (window) of an output that is least likely to be correct.

    Attributes:
        right: The probability that the output is correct.
        label: The most probable error type.
        where: The window's index, starting at 0.
    """

    right: float
    label: str
    where: int


class VLLMVerifier(ThresholdVerifier):
    """A verifier that scores each output with a model on vLLM's server.

    The model gives a probability for each error class and for a pass. If the latter is below
    `pass_threshold`, the output is rejected with the most probable class. Without `base_url`,
    AgentRaft runs ``vllm serve``: as a child of this process, or in Ray Serve on a cluster.
    Verifiers with the same model and options share a server, and so do LoRA adapters of one base
    model.

    It serves the models of ``agentraft verifier train``, other classifiers and instruct models.
    MiniCheck, Granite Guardian 3 and Llama Guard are recognized by name and get their own prompts.
    If the sources exceed the model's context, the model sees the passages that best match the
    output, and the verdict's evidence says so.

    Args:
        model: The folder, Hugging Face id or object store URL of a model or LoRA adapter.
            Defaults to AGENTRAFT_VERIFIER_MODEL, unless AGENTRAFT_VERIFIER_PROVIDER names
            another provider.
        mode: "classify" for a classifier whose labels are ``PASS`` and error classes, or
            "generate" for an instruct model. By default, the model's files decide.
        base_url: The address of a server that you run.
        served_name: That server's name for the model. Defaults to `model`.
        api_key: That server's API key.
        pass_threshold: The lowest probability that passes. Defaults to 0.5.
        max_windows: The verifier abstains on an output that needs more prompts than this.
        limits: Limits on the requests to the server at `base_url`.
        **options: The server's settings, such as `gpus`, `scaling` and `max_prompt_tokens`.

    Raises:
        InvalidConfig: The model is missing, incomplete or of another kind, or a setting is invalid.
        VerifierUnavailable: No model is named.
    """

    def __init__(
        self,
        model: str | os.PathLike[str] | None = None,
        *,
        mode: Literal["classify", "generate"] | None = None,
        base_url: str | None = None,
        served_name: str | None = None,
        api_key: str | None = None,
        pass_threshold: float | None = None,
        max_windows: int = MAX_WINDOWS,
        limits: ProviderLimits | None = None,
        **options: Unpack[EngineOptions],
    ) -> None:
        if mode not in (None, "classify", "generate"):
            raise InvalidConfig(f"mode must be 'classify' or 'generate', got {mode!r}.")
        self._model = ServedModel(
            model or _named_by_environment(), mode, options, base_url, served_name, api_key, limits
        )
        self._settings = self._model.settings
        if max_windows < 1:
            raise InvalidConfig(f"max_windows must be at least 1, got {max_windows}.")
        self._prompter = self._model.prompter(max_windows)
        self._set_threshold(pass_threshold)

    @settable
    def is_judge(self) -> bool:
        """Whether a model gives the verdicts."""
        return True

    @settable
    def name(self) -> str:
        """The model's name, with the digests of its weights."""
        return self._model.name

    @property
    def identity(self) -> str:
        """The name and all settings that can change a verdict."""
        facts = [
            self._model.flags,
            f"prompt={self._prompter.version}",
            f"pass_threshold={self._threshold:g}",
        ]
        return f"{self.name}({', '.join(facts)})"

    def engines(self) -> tuple[EngineSettings, ...]:
        return self._model.engines()

    def missing(self) -> tuple[str, ...]:
        return self._model.missing()

    def __repr__(self) -> str:
        return f"<VLLMVerifier {self.name}>"

    async def start(self) -> None:
        """Start the server in this process and wait for it, instead of at the first verdict.

        Raises:
            InvalidConfig: The server cannot start.
        """
        await self._model.start()

    def close(self) -> None:
        """Stop this process's server for all verifiers that share it.

        The server also stops when the process exits.
        """
        self._model.close()

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        if request.is_unexpectedly_empty:
            return empty_rejection(self.name)
        started, spending = time.perf_counter(), request.spending.part()
        facts: dict[str, Any] = {
            "verifier": self.name,
            "prompt": self._prompter.version,
        }
        sources = await in_thread(JudgeSources, request)
        if sources.files:
            return abstention([file for _, file in sources.files], self.name)
        questions = self._prompter.questions(request.output, sources)
        answer: Scores | VerifierFault
        while question := await in_thread(next, questions, None):
            texts, left_out = question
            notes = (f"not shown to the model: {left_out}",) * bool(left_out)
            if not texts:
                reasoning = (
                    f"the output needs more windows than max_windows={self._prompter.max_windows}. "
                    "Split the step or raise max_windows."
                )
                return VerificationResult.abstain(reasoning, **facts)
            try:
                answer = await self._score(texts, spending, _left_s(request, started))
            except BudgetExhausted as short:
                return VerificationResult.fault(
                    str(short), short_of=short.fields["resource"], evidence=notes, **facts
                )
            if isinstance(answer, Scores) or answer.kind is not FaultKind.TOO_LONG:
                break
        facts["cost"] = spending.so_far() + Cost(0, 0.0, time.perf_counter() - started)
        if isinstance(answer, VerifierFault):
            return undecided(answer, "the model gave no verdict", evidence=notes, **facts)
        facts["prompt"] = f"{self._prompter.version}@{answer.engine}"
        return self._verdict(self._worst_window(answer), len(texts), notes, facts)

    async def _score(
        self, texts: Sequence[str], spending: Spending, timeout_s: float
    ) -> Scores | VerifierFault:
        max_cost = Cost(sum(min(len(text), self._settings.max_prompt_tokens) for text in texts))
        await spending.permit(max_cost)
        with spending.call(max_cost) as call:
            answer = await self._model.score(texts, timeout_s)
            call.cost = Cost(answer.tokens if isinstance(answer, Scores) else 0)
        return answer

    # --- verdicts ---

    def _worst_window(self, scores: Scores) -> _WorstWindow:
        """Return the scores of the window with the lowest pass probability."""
        found = [
            dict(zip(self._model.labels, probability, strict=True))
            for probability in scores.probabilities
        ]
        where = min(range(len(found)), key=lambda at: found[at][PASS])
        wrong = {label: share for label, share in found[where].items() if label != PASS}
        return _WorstWindow(
            min(1.0, max(0.0, found[where][PASS])), max(wrong, key=wrong.__getitem__), where
        )

    def _verdict(
        self, worst: _WorstWindow, count: int, notes: tuple[str, ...], facts: dict[str, Any]
    ) -> VerificationResult:
        where = (f"window {worst.where + 1} of {count}",) * (count > 1)
        if (right := worst.right) >= self._threshold:
            return VerificationResult.ok(
                confidence=right,
                reasoning=f"the output is correct with probability {right:.3f}",
                evidence=notes,
                **facts,
            )
        return VerificationResult.fail(
            ErrorType(worst.label),
            confidence=1.0 - right,
            reasoning=(
                f"the output is correct with probability {right:.3f}, under the threshold of "
                f"{self._threshold:g}"
            ),
            evidence=notes + where,
            **facts,
        )


def _named_by_environment() -> str:
    """Return the model that the environment names for the local provider.

    Raises:
        VerifierUnavailable: No model is named, or another provider is selected.
    """
    is_ours = os.environ.get(PROVIDER_VARIABLE, "").strip().casefold() in ("", LOCAL)
    found = os.environ.get(MODEL_VARIABLE, "").strip() if is_ours else ""
    if not found:
        raise VerifierUnavailable(
            "VLLMVerifier requires a model. Pass a directory or a Hugging Face model ID, or set "
            f"{MODEL_VARIABLE}.",
            provider=LOCAL,
        )
    return found


def _left_s(request: VerifyInput, started: float) -> float:
    return max(_MIN_TIMEOUT_S, time_limit_s(request) - (time.perf_counter() - started))
