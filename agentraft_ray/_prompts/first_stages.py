"""The models of an `llm` step that answer if they are sure, and abstain otherwise.

An abstention is an unusable sample of a vote, which already moves on to its next stage, stores
every sample and ends in review. A spot check is an abstention that keeps its guess.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from agentraft_ray._core.compiler.versions import short_digest
from agentraft_ray._core.protocol.data.values import Prediction, Watch
from agentraft_ray._core.worker.running_step import RunningStep
from agentraft_ray._prompts.classes import ClassModel, Guess
from agentraft_ray._util.identity import digest, is_batch_run
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import StepContext
from agentraft_ray.pipeline._prompt import SPOT_CHECK_SHARE, Prompt, may_abstain


@dataclass(frozen=True)
class FirstStage:
    """A model with its threshold."""

    model: ClassModel
    min_probability: float
    watch: Watch

    @property
    def identity(self) -> str:
        """See `ClassModel`."""
        return self.model.identity

    @property
    def version(self) -> str:
        """A digest of the model and its threshold."""
        return self.watch.id

    async def decide(self, ctx: StepContext) -> tuple[Any, Prediction]:
        """Return the model's best output or None, and whether the step may use it."""
        # The model would repeat its answer, because it cannot follow feedback.
        guess = "it cannot follow a hint" if ctx.hint else await self.model.guess(ctx)
        if not isinstance(guess, Guess):
            return None, Prediction("abstain", None, self.watch, guess)
        probability = guess.probability
        if probability < self.min_probability:
            reason = (
                f"its probability {probability:.3f} is below min_probability="
                f"{self.min_probability:.3f}"
            )
            return guess.output, Prediction("abstain", probability, self.watch, reason)
        if _is_spot_check(ctx):
            reason = "the next stage answers, as a spot check"
            return guess.output, Prediction("spot_check", probability, self.watch, reason)
        return guess.output, Prediction("answer", probability, self.watch)


def _is_spot_check(ctx: StepContext) -> bool:
    """Return True for a fixed share of a batch's rows, if a model that generates text follows."""
    if not is_batch_run(ctx.run_id) or may_abstain(ctx.voters[-1][0]):
        return False
    row = digest((ctx.keys_of or ctx.run_id).encode())  # A fork keeps the draw of its origin.
    return int.from_bytes(row[:4]) < SPOT_CHECK_SHARE * 2**32


class FirstStages:
    """The `min_probability` argument of `llm`, and the models that have been opened.

    The models travel with the step, so every node uses the files that the program has resolved.
    """

    def __init__(
        self, min_probability: float | None, open_model: Callable[[str], ClassModel]
    ) -> None:
        is_number = isinstance(min_probability, int | float) and type(min_probability) is not bool
        if min_probability is not None and not (is_number and 0 <= min_probability <= 1):
            raise InvalidConfig(
                f"min_probability must be a number from 0 to 1, got {min_probability!r}."
            )
        self._min_probability = min_probability
        self._open_model = open_model
        self._opened: dict[str, FirstStage] = {}

    def among(self, models: Iterable[str]) -> dict[str, FirstStage]:
        """Return the stages of the models that may abstain. A model's first use reads its files."""
        return {name: self._open(name) for name in models if may_abstain(name)}

    def _open(self, name: str) -> FirstStage:
        if name not in self._opened:
            model = self._open_model(name)
            given = self._min_probability
            threshold = model.min_probability if given is None else float(given)
            watch = Watch(short_digest(model.version, threshold), model.training_counts(threshold))
            self._opened[name] = FirstStage(model, threshold, watch)
        return self._opened[name]

    def check(self, stages: Sequence[Sequence[str]], prompt_id: str) -> None:
        """Raise InvalidConfig unless the models that may abstain come first, one in each stage."""
        voters = [name for stage in stages for name in stage]
        first = self.among(voters)
        for name, stage in first.items():
            if any(name in names and len(names) > 1 for names in stages):
                raise InvalidConfig(
                    f"{name!r} must be the only voter of its stage, because it may abstain. Write "
                    f"Vote([[{name!r}], [...]])."
                )
            if name in voters[len(first) :] or voters.count(name) > 1:
                raise InvalidConfig(
                    f"{name!r} must appear once, before all models that generate text, because it "
                    "may abstain. To check their answers with it, use it in a verifier."
                )
            others = tuple(dict.fromkeys(voters[len(first) :]))
            for warning in stage.model.warnings(prompt_id, others):
                warn_once("%s", warning)

    def check_used(self, models: Iterable[str]) -> None:
        """Raise InvalidConfig if `min_probability` would be ignored."""
        if self._min_probability is not None and not any(map(may_abstain, models)):
            raise InvalidConfig(
                "min_probability must only be set for a trained classifier or a decision model, "
                "got neither among the models. Add one as the first of them, or omit it."
            )

    async def answer(self, prompt: Prompt, ctx: StepContext) -> Any:
        """Return the best output of the step's voter, and tell the runtime whether to use it."""
        host = ctx.host
        if not (isinstance(host, RunningStep) and host.runs(prompt) and ctx.voter):
            raise InvalidConfig(
                "A prompt whose model may abstain must be the function of a Step, got a call from "
                "other code. Run it as a child, with ctx.run(Step(NAME, prompt))."
            )
        output, prediction = await self._open(ctx.voter).decide(ctx)
        host.note_prediction(prediction)
        return output
