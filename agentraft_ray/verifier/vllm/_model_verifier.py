"""The verdicts of a self-hosted model, whichever engine runs it."""

import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from cachetools import LRUCache, cached

from agentraft_ray._serving.encoders.classifier import Classifier, read_config
from agentraft_ray._serving.encoders.loaded import (
    MAX_CACHED_MODELS,
    load_classifier,
    load_tokenizer,
)
from agentraft_ray._serving.model_files import TRAINING_RECORD, ModelFiles
from agentraft_ray._serving.served_model import ServedModel
from agentraft_ray._serving.settings import (
    ENCODER_MODES,
    EngineSettings,
    Input,
    Scores,
)
from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray._values.classes import class_of
from agentraft_ray.errors import BudgetExhausted, InvalidConfig
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import (
    MAX_SCORE,
    Cost,
    ErrorType,
    FaultKind,
    VerificationResult,
    VerifierFault,
)
from agentraft_ray.verifier._base import (
    VerifyInput,
    abstain_or_fault,
    empty_rejection,
    nonblocking,
    settable,
    time_limit_s,
)
from agentraft_ray.verifier._files import abstention, binary_files
from agentraft_ray.verifier._prompt import PASS, JudgeSources
from agentraft_ray.verifier._rubric import Rubric
from agentraft_ray.verifier._threshold import ThresholdVerifier
from agentraft_ray.verifier.grounding._verifier import given_to
from agentraft_ray.verifier.vllm._judge import JudgeModel
from agentraft_ray.verifier.vllm._prompts import MAX_WINDOWS, named_values
from agentraft_ray.verifier.vllm._spans import (
    SpanQuestion,
    UnreadableOutput,
    build_question,
    span_verdict,
)

_MIN_TIMEOUT_S = 0.001


_Question = str | list[int]
"""The text of a prompt, or its token ids."""

type _Windows = tuple[Sequence[_Question], str]  # The inputs, and a description of the omissions.

_Score = Callable[[Sequence[_Question]], Awaitable[Scores | VerifierFault]]


class _ClassRow(NamedTuple):
    """A classifier, with the class in an output and the key and token ids of its row."""

    classifier: Classifier
    output: str
    key: str
    tokens: list[int]
    is_cut: bool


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


class ModelVerifier(ThresholdVerifier):
    """The base of `VLLMVerifier` and `TrainedVerifier`, which describe the arguments."""

    def __init__(
        self,
        judge: JudgeModel,
        model: ServedModel,
        pass_threshold: float | None,
        rubric: str = "",
        max_windows: int = MAX_WINDOWS,
    ) -> None:
        if max_windows < 1:
            raise InvalidConfig(f"max_windows must be at least 1, got {max_windows}.")
        self._judge = judge
        self._model = model
        self._settings = model.settings
        self._prompter = replace(
            judge.prompter(),
            max_tokens=model.settings.max_prompt_tokens,
            max_windows=max_windows,
            rubric=Rubric(rubric),
        )
        files = judge.files
        self._set_threshold(files.pass_threshold if pass_threshold is None else pass_threshold)
        if files.forced:
            warn_once("%s was saved by force, although %s.", files.name, files.forced)

    @property
    def is_classifier(self) -> bool:
        """Whether the model predicts the step's class from its inputs."""
        return self._settings.mode == "embed"

    @property
    def class_model(self) -> str:
        """The digest of the model's files, by which a step recognizes its own first stage."""
        return self._model.files.digest

    def _may_read_goal(self, criticality: Criticality) -> bool:
        return not self.is_classifier or "goal" in _input_names(self._model.files)

    def training_rows(self) -> list[str]:
        """Read the digests of the rows that ``agentraft verifier train`` has used.

        Raises:
            InvalidConfig: The model was trained that way, but its list of rows cannot be read.
        """
        version = self._model.files.version
        is_trained = self._settings.mode in ENCODER_MODES
        if version is None or not (is_trained or TRAINING_RECORD in version):
            return []
        rows = version.json(TRAINING_RECORD).get("rows")
        if not rows or not isinstance(rows, list) or not all(":" in str(row) for row in rows):
            raise InvalidConfig(
                f"{version}/{TRAINING_RECORD} must list the training rows, because they can "
                "neither measure the model nor certify a bound. Restore the file, or train again."
            )
        return rows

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
            f"prompt={self._prompter.version}{self._prompter.rubric.identity}",
            f"pass_threshold={self._threshold:g}",
        ]
        return f"{self.name}({', '.join(facts)})"

    def engines(self) -> tuple[EngineSettings, ...]:
        return self._model.engines()

    def missing(self) -> tuple[str, ...]:
        message = self._model.missing(f"The verifier {self.name}")
        return (message,) if message else ()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        if request.is_unexpectedly_empty:
            return empty_rejection(self.name, request.output)
        started = time.perf_counter()
        spending = request.spending.part()

        async def score(inputs: Sequence[_Question]) -> Scores | VerifierFault:
            limit = self._settings.max_prompt_tokens
            max_cost = Cost(sum(min(len(one), limit) for one in inputs))
            await spending.permit(max_cost)
            with spending.call(max_cost) as call:
                answer = await self._score(inputs, _left_s(request, started))
                call.cost = Cost(answer.tokens if isinstance(answer, Scores) else 0)
            return answer

        try:
            if self.is_classifier:
                verdict = replace(await self._verify_class(request, score), is_retryable=False)
            elif self._settings.mode == "spans":
                verdict = await self._verify_spans(request, score)
            else:
                verdict = await self._verify_output(request, score)
        except BudgetExhausted as short:
            verdict = VerificationResult.fault(str(short), short_of=short.fields["resource"])
        return replace(
            verdict,
            verifier=self.name,
            prompt=verdict.prompt or self._prompter.version,
            cost=spending.so_far() + Cost(0, 0.0, time.perf_counter() - started),
        )

    async def _score(
        self, questions: Sequence[_Question], timeout_s: float
    ) -> Scores | VerifierFault:
        inputs: Sequence[Input] = questions
        if self._settings.mode == "generate":
            inputs = [self._prompter.request(str(text)) for text in questions]
        answer = await self._model.score(inputs, timeout_s)
        if isinstance(answer, Scores) and (flaw := self._judge.flaw(answer)):
            return VerifierFault(FaultKind.MALFORMED, flaw, "vllm")
        return answer

    # --- classifiers ---

    async def _verify_class(self, request: VerifyInput, score: _Score) -> VerificationResult:
        row: _ClassRow | str = await in_thread(self._read_row, request)
        if isinstance(row, str):
            return VerificationResult.abstain(row, score=MAX_SCORE)
        answer = await score([row.tokens])
        if isinstance(answer, VerifierFault):
            return abstain_or_fault(answer, "the model gave no verdict")
        doubt = row.classifier.doubt(answer.probabilities[0], row.key, row.output)
        facts: dict[str, Any] = {"score": doubt.score, "prompt": self._prompt_of(answer)}
        if row.is_cut:
            facts["evidence"] = (f"the classifier read only the first {len(row.tokens)} tokens",)
        if doubt.rival is None:
            reasoning = f"the classifier has not learned the class {row.output:.200}"
            return VerificationResult.abstain(reasoning, **facts)
        if 1 - doubt.score >= self._threshold:
            reasoning = f"the classifier gives {row.output} the score {doubt.score:.2f}"
            return VerificationResult.ok(confidence=1 - doubt.score, reasoning=reasoning, **facts)
        reasoning = (
            f"the classifier doubts {row.output}; the class may be {doubt.rival} (score "
            f"{doubt.score:.2f}, limit {1 - self._threshold:.2f})"
        )
        return VerificationResult.fail(
            ErrorType.HALLUCINATION, confidence=doubt.score, reasoning=reasoning, **facts
        )

    def _read_row(self, request: VerifyInput) -> _ClassRow | str:
        """Return the classifier's view of a request, or the reason for an abstention."""
        classifier = load_classifier(self._model.files)
        field = classifier.config.field
        inputs = classifier.config.inputs
        values = named_values(request, inputs.names)
        if not values:
            raise InvalidConfig(
                f"{inputs.flaw(values)} of {request.step.name!r}. Restore that name, or "
                "train again."
            )
        if (output := class_of(request.output, field)) is None:
            return f"the output has no class in {field!r}" if field else "the output is not a class"
        if flaw := inputs.flaw(values):
            return flaw
        tokens, is_cut = load_tokenizer(self._model.files).encode_start(
            inputs.text(values), self._settings.max_prompt_tokens
        )
        return _ClassRow(classifier, output, inputs.key(values), tokens, is_cut)

    # --- span models ---

    async def _verify_spans(self, request: VerifyInput, score: _Score) -> VerificationResult:
        question: SpanQuestion | VerificationResult = await in_thread(self._read_spans, request)
        if isinstance(question, VerificationResult):
            return question
        answer = await score(question.inputs)
        if isinstance(answer, VerifierFault):
            return _without_answer(answer)
        rows = answer.probabilities
        if self._judge.labels[1] == PASS:
            rows = [[1 - share for share in row] for row in rows]
        tokenizer = load_tokenizer(self._model.files)
        risks = question.risks(rows)
        verdict = span_verdict(request.output, question, risks, tokenizer, self._threshold)
        return replace(verdict, prompt=self._prompt_of(answer))

    def _read_spans(self, request: VerifyInput) -> SpanQuestion | VerificationResult:
        """Return a span model's inputs, or an abstention."""
        if files := binary_files([given_to(request), request.output]):
            return abstention(files, self.name)
        try:
            return build_question(request, load_tokenizer(self._model.files), self._prompter)
        except UnreadableOutput as reason:
            return VerificationResult.abstain(str(reason))

    # --- models that score a whole output ---

    async def _verify_output(self, request: VerifyInput, score: _Score) -> VerificationResult:
        sources, questions, question = await in_thread(self._read_output, request)
        if sources.files:
            return abstention([file for _, file in sources.files], self.name)
        answer: Scores | VerifierFault = VerifierFault(FaultKind.TOO_LONG, "no prompt fits")
        notes: tuple[str, ...] = ()
        while question:
            inputs, left_out = question
            notes = (f"not shown to the model: {left_out}",) if left_out else ()
            if not inputs:
                return VerificationResult.abstain(
                    f"the output needs more windows than max_windows={self._prompter.max_windows}. "
                    "Split the step or raise max_windows."
                )
            answer = await score(inputs)
            if isinstance(answer, Scores) or answer.kind is not FaultKind.TOO_LONG:
                break
            question = await in_thread(next, questions, None)
        if isinstance(answer, VerifierFault):
            return _without_answer(answer, notes)
        verdict = self._verdict(self._worst_window(answer), len(answer.probabilities), notes)
        return replace(verdict, prompt=self._prompt_of(answer))

    def _read_output(
        self, request: VerifyInput
    ) -> tuple[JudgeSources, Iterator[_Windows], _Windows | None]:
        """Return the sources, the shorter questions and the first one. This may read the store."""
        sources = JudgeSources(request)
        questions = self._questions(request.output, sources)
        return sources, questions, None if sources.files else next(questions, None)

    def _questions(self, output: Any, sources: JudgeSources) -> Iterator[_Windows]:
        """Yield ever shorter inputs for the engine, each with a description of the omissions."""
        for texts, left_out in self._prompter.questions(output, sources):
            if self._settings.mode != "head":
                yield texts, left_out
                continue
            windows = list(map(load_tokenizer(self._model.files).encode, texts))
            if all(len(window) <= self._settings.max_prompt_tokens for window in windows):
                yield windows, left_out

    def _prompt_of(self, answer: Scores) -> str:
        return f"{self._prompter.version}@{answer.engine}"

    def _worst_window(self, scores: Scores) -> _WorstWindow:
        """Return the scores of the window with the lowest pass probability."""
        found = [
            dict(zip(self._judge.labels, probability, strict=True))
            for probability in scores.probabilities
        ]
        where = min(range(len(found)), key=lambda at: found[at][PASS])
        wrong = {label: share for label, share in found[where].items() if label != PASS}
        return _WorstWindow(
            min(1.0, max(0.0, found[where][PASS])), max(wrong, key=wrong.__getitem__), where
        )

    def _verdict(
        self, worst: _WorstWindow, count: int, notes: tuple[str, ...]
    ) -> VerificationResult:
        where = (f"window {worst.where + 1} of {count}",) if count > 1 else ()
        if (right := worst.right) >= self._threshold:
            return VerificationResult.ok(
                confidence=right,
                reasoning=f"the output is correct with probability {right:.3f}",
                evidence=notes,
            )
        return VerificationResult.fail(
            ErrorType(worst.label),
            confidence=1.0 - right,
            reasoning=(
                f"the output is correct with probability {right:.3f}, under the threshold of "
                f"{self._threshold:g}"
            ),
            evidence=notes + where,
        )


def _without_answer(fault: VerifierFault, notes: tuple[str, ...] = ()) -> VerificationResult:
    verdict = abstain_or_fault(fault, "the model gave no verdict", evidence=notes)
    # The request for another output of this row would probably end the server too.
    return replace(verdict, is_retryable=fault.kind is not FaultKind.CRASHED)


def _left_s(request: VerifyInput, started: float) -> float:
    return max(_MIN_TIMEOUT_S, time_limit_s(request) - (time.perf_counter() - started))


@cached(LRUCache(MAX_CACHED_MODELS), lambda files: files.digest, condition=threading.Condition())
def _input_names(files: ModelFiles) -> Sequence[str]:
    assert files.base is not None
    return read_config(files.base).inputs.names
