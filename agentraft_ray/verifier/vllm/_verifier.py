"""A model of your own as a verifier, served by vLLM: a head over the classes of errors, or any instruct model that answers with one
letter."""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from agentraft_ray._blocking import in_thread
from agentraft_ray._providers import LOCAL, MODEL_VARIABLE, PROVIDER_VARIABLE
from agentraft_ray._providers.connections import current_visit
from agentraft_ray.errors import BudgetExhausted, InvalidConfig, VerifierUnavailable
from agentraft_ray.extras import describe_missing
from agentraft_ray.limits import Limits, ProviderLimits
from agentraft_ray.taxonomy import Advice, Cost, ErrorType, FaultKind, VerificationResult, VerifierFault
from agentraft_ray.verifier._content import render, windows
from agentraft_ray.verifier._prompt import PASS, RENDERING_VERSION, classifier_texts, question, user_prompt
from agentraft_ray.verifier._threshold import ThresholdVerifier
from agentraft_ray.verifier._untrusted_text import visible
from agentraft_ray.verifier.base import VerifyInput, nonblocking, settable
from agentraft_ray.verifier.vllm._http import HTTPEngine
from agentraft_ray.verifier.vllm._models import ServedModel, open_model
from agentraft_ray.verifier.vllm._process import local_engines
from agentraft_ray.verifier.vllm._prompts import LABEL_PROMPT_VERSION, form_of, without_specials
from agentraft_ray.verifier.vllm._settings import Engines, EngineSettings, Mode, Scores

__all__ = ["VLLMVerifier"]

_LIMITS = Limits()
_SOURCE = "vllm"
# In mode "generate", characters of a window and as many of its context: two for each token that the model reads besides its instructions.
_WINDOW_CHARS_MIN, _WINDOW_CHARS_MAX = 200, 6_000
_INSTRUCTION_TOKENS = 600
_LEAST_S = 0.001


class _Question(NamedTuple):
    """The prompts for the model: one text per window, and notes on what they omit."""

    texts: Sequence[str]
    notes: tuple[str, ...] = ()


class _Judged(NamedTuple):
    """What the windows of an output say together: the probability that it is right, its likeliest class of errors, and the window that
    decides, from 0."""

    right: float
    label: str
    where: int


class VLLMVerifier(ThresholdVerifier):
    """Asks a model that vLLM serves, with one pass over the text per verdict.

    `model` is a directory in the form of Hugging Face, such as ``agentraft verifier train`` writes, or the id of a model that was fetched
    from a hub (``hf download``); by default what AGENTRAFT_VERIFIER_MODEL names, unless AGENTRAFT_VERIFIER_PROVIDER says that it is another
    provider's. `mode` "classify" needs a head over ``PASS`` and classes of errors; "generate" takes any instruct model, which answers with
    one letter. Both give a probability per class: an output is rejected, as the likeliest class, when the probability that nothing is wrong
    is under `pass_threshold` (0.5).

    The engine is one of this process (a child of it, started when it is first asked, shared by all verifiers with the same settings),
    on a cluster an actor with a GPU where there are any, or, with `base_url`, an OpenAI-compatible server that runs elsewhere
    (``vllm serve``), whose name for the model is `served_name`. There, models that were trained to judge are known by their names and asked
    in their own form: MiniCheck, Granite Guardian 3, Llama Guard. `options` are those of `EngineSettings`.

    Raises InvalidConfig for a model that is not there, not whole or of another kind, and for settings out of range;
    VerifierUnavailable where no model is named.
    """

    def __init__(
        self,
        model: str | os.PathLike[str] | None = None,
        *,
        mode: Mode = "classify",
        base_url: str | None = None,
        served_name: str | None = None,
        api_key: str | None = None,
        pass_threshold: float | None = None,
        max_windows: int = 64,
        limits: ProviderLimits | None = None,
        revision: str = "",
        max_prompt_tokens: int | None = None,
        **options: Any,
    ) -> None:
        wanted = model or _named_by_environment()
        self._form = form_of(os.fspath(wanted)) if base_url is not None else None
        mode = "generate" if self._form else mode
        self._served: ServedModel = open_model(wanted, mode, revision, is_elsewhere=base_url is not None)
        if self._form is not None:
            self._served = replace(self._served, labels=(PASS, self._form.error_type.value))
        self._settings = _settings(self._served, mode, revision, max_prompt_tokens, options)
        if max_windows < 1:
            raise InvalidConfig(f"max_windows={max_windows} must be at least 1")
        self._max_windows = max_windows
        self._http: HTTPEngine | None = None
        if base_url is not None:
            self._http = HTTPEngine(
                base_url, served_name or os.fspath(wanted), self._served.labels, self._settings, api_key, limits, self._form
            )
        self._set_threshold(pass_threshold)

    @settable
    def name(self) -> str:
        digest = self._served.digest[:12]
        return f"vllm:{self._served.name}@{digest}" if digest else f"vllm:{self._served.name}"

    @property
    def identity(self) -> str:
        facts = [self._settings.flags, f"prompt={self._prompt_version}", f"pass_threshold={self._threshold:g}"]
        if self._http:
            facts.append(f"served at {self._http.where}")
        return f"{self.name}({', '.join(facts)})"

    def engines(self) -> tuple[EngineSettings, ...]:
        return () if self._http is not None else (self._settings,)

    def missing(self) -> tuple[str, ...]:
        if self._http is not None:
            return self._http.missing()
        message = describe_missing(f"The verifier {self.name}", "vllm")
        return (f"{message} (for a machine without a GPU see docs/vllm.md), or pass base_url=",) if message else ()

    def __repr__(self) -> str:
        return f"<VLLMVerifier {self.name}>"

    async def start(self) -> None:
        """Start the engine of this process and wait for it, instead of when the first verdict is asked for.

        Raises InvalidConfig when it cannot start.
        """
        if self._http is None:
            found = await local_engines().ready(self._settings)
            if isinstance(found, VerifierFault):
                raise InvalidConfig(found.message)

    def close(self) -> None:
        """End the engine of this process, for all verifiers with the same settings; it ends with the process anyway."""
        if self._http is None:
            local_engines().close(self._settings)

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        if request.says_nothing:
            return VerificationResult.fail(ErrorType.INCOMPLETE, reasoning="the output is empty", verifier=self.name, is_fact=True)
        started, spending = time.perf_counter(), request.spending.part()
        facts: dict[str, Any] = {
            "verifier": self.name,
            "prompt": self._prompt_version,
        }
        texts, notes = await in_thread(self._question, request)
        if len(texts) > self._max_windows:
            reasoning = f"the output makes more windows than max_windows={self._max_windows}; split the step or raise it"
            return VerificationResult.abstain(reasoning, evidence=notes, **facts)
        try:
            with spending.call(Cost(sum(min(len(text), self._settings.max_prompt_tokens) for text in texts))) as call:
                answer = await self._score(texts, _left_s(request, started))
                call.cost = Cost(answer.tokens if isinstance(answer, Scores) else 0)
        except BudgetExhausted as short:
            return VerificationResult.fault(str(short), short_of=short.fields["resource"], evidence=notes, **facts)
        facts["cost"] = spending.so_far() + Cost(0, 0.0, time.perf_counter() - started)
        if isinstance(answer, VerifierFault):
            unable = VerificationResult.abstain if answer.kind.advice is Advice.ASK_ANOTHER else VerificationResult.fault
            return unable(f"the model gave no verdict ({answer.kind.value}): {answer.message}", failure=answer, evidence=notes, **facts)
        facts["prompt"] = f"{self._prompt_version}@{answer.engine}"
        try:
            judged = self._judged(answer, len(texts))
        except ValueError as problem:
            failure = VerifierFault(FaultKind.MALFORMED, str(problem), _SOURCE)
            return VerificationResult.fault(f"the model's scores are no verdict: {problem}", failure=failure, evidence=notes, **facts)
        return self._verdict(judged, len(texts), notes, facts)

    # --- what it is asked --------------------------------------------------------------------------------------------------------

    @property
    def _prompt_version(self) -> str:
        if self._form is not None:
            return self._form.name
        return f"classifier-{RENDERING_VERSION}" if self._settings.mode == "classify" else LABEL_PROMPT_VERSION

    def _question(self, request: VerifyInput) -> _Question:
        """May read earlier outputs from a store."""
        if self._form is not None:
            return _Question(self._form.texts(request))
        if self._settings.mode == "classify":
            return _Question(classifier_texts(request, self._settings.max_prompt_tokens, self._max_windows))
        size = min(max(self._settings.max_prompt_tokens - _INSTRUCTION_TOKENS, _WINDOW_CHARS_MIN), _WINDOW_CHARS_MAX)
        context = question(request, size)
        parts = list(windows(visible(render(request.output)), size, size // 12))
        texts = [without_specials(user_prompt(context, part, number, len(parts), "one letter")) for number, part in enumerate(parts, 1)]
        return _Question(texts, (f"not shown to the model: {context.left_out}",) * bool(context.left_out))

    async def _score(self, texts: Sequence[str], left_s: float) -> Scores | VerifierFault:
        visit = current_visit()
        if self._http is not None:
            return await self._http.score(visit, texts, left_s)
        with visit.waiting():
            try:
                async with asyncio.timeout(left_s) as timer:
                    engines: Engines = visit.connections.engines or local_engines()
                    return await engines.score(self._settings, texts)
            except TimeoutError:
                if not timer.expired():
                    raise
                return VerifierFault(FaultKind.TIMEOUT, f"no answer within {left_s:.3g} s", _SOURCE)

    # --- what it says ------------------------------------------------------------------------------------------------------------

    def _judged(self, scores: Scores, count: int) -> _Judged:
        """The worst of the windows. Raises ValueError for numbers that are no probabilities of our labels."""
        if len(scores.probabilities) != count:
            raise ValueError(f"{len(scores.probabilities)} scores came for {count} texts")
        found = [dict(zip(self._served.labels, one, strict=True)) for one in scores.probabilities]
        if not all(0.0 <= share < math.inf for one in found for share in one.values()):  # NaN is neither
            raise ValueError("they are no probabilities")
        where = min(range(count), key=lambda at: found[at][PASS])
        wrong = {label: share for label, share in found[where].items() if label != PASS}
        return _Judged(min(1.0, max(0.0, found[where][PASS])), max(wrong, key=wrong.__getitem__), where)

    def _verdict(self, judged: _Judged, count: int, notes: tuple[str, ...], facts: dict[str, Any]) -> VerificationResult:
        where = (f"window {judged.where + 1} of {count}",) * (count > 1)
        if (right := judged.right) >= self._threshold:
            return VerificationResult.ok(confidence=right, reasoning=f"right with probability {right:.3f}", evidence=notes, **facts)
        return VerificationResult.fail(
            ErrorType(judged.label),
            confidence=1.0 - right,
            reasoning=f"right with probability {right:.3f}, under {self._threshold:g}",
            evidence=notes + where,
            **facts,
        )


def _named_by_environment() -> str:
    """The model that the environment names, unless it is one of another provider. Raises VerifierUnavailable where it names none."""
    is_ours = os.environ.get(PROVIDER_VARIABLE, "").strip().casefold() in ("", LOCAL)
    found = os.environ.get(MODEL_VARIABLE, "").strip() if is_ours else ""
    if not found:
        raise VerifierUnavailable(
            f"no model is named: pass VLLMVerifier(model), a directory or the id of a model on a hub, or set {MODEL_VARIABLE}",
            provider=LOCAL,
        )
    return found


def _settings(served: ServedModel, mode: Mode, revision: str, max_prompt_tokens: int | None, options: dict[str, Any]) -> EngineSettings:
    try:
        made = EngineSettings(
            model=served.model,
            mode=mode,
            revision=revision,
            digest=served.digest,
            max_prompt_tokens=max_prompt_tokens or served.max_prompt_tokens,
            **options,
        )
    except TypeError as problem:
        known = ", ".join(one for one in EngineSettings.__struct_fields__ if one not in ("model", "mode", "digest"))
        raise InvalidConfig(f"{problem}; a vLLM verifier takes {known}") from None
    made.check()
    return made


def _left_s(request: VerifyInput, started: float) -> float:
    deadline_s = _LIMITS.verifier_timeout_s if request.deadline_s is None else request.deadline_s
    return max(_LEAST_S, deadline_s - (time.perf_counter() - started))
