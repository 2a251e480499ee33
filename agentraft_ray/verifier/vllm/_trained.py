"""`TrainedVerifier`: a trained head or classifier that runs without vLLM."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence

from agentraft_ray._serving.encoders.in_process import score_in_process
from agentraft_ray._serving.served_model import ServedModel
from agentraft_ray._serving.settings import ENCODER_MODES, EngineSettings, Input, Scores
from agentraft_ray._util.extras import describe_missing
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier.vllm._model_verifier import ModelVerifier

__all__ = ["TrainedVerifier"]


class TrainedVerifier(ModelVerifier):
    """A verifier that runs a small model from ``agentraft verifier train`` on this process's CPU.

    The model is a classifier, which predicts a step's class from its inputs, or a head, which tells
    right from wrong outputs. If a classifier rejects an output, the step moves to its next model
    without a hint, or else waits for review. A classifier abstains on a class that it has not
    learned.

    It needs the extra `encoder`. On a cluster, so does the node of each verifier actor. Concurrent
    verdicts are computed together, outside the event loop. `VLLMVerifier` serves the same files on
    a GPU, with the same scores.

    Examples:
        First run ``agentraft verifier train --batch june --out models/teams``. At a threshold of
        0.5, the classifier rejects an output if it finds another class more probable. Here the
        step's model answers "billing", so the run waits for review.

        >>> from typing import Literal
        >>> from agentraft_ray import Step, Task, llm, wrap
        >>> from agentraft_ray.verifier import TrainedVerifier
        >>> Team = Literal["billing", "delivery", "login"]
        >>> sort = llm("Choose the team: {text}", output=Team, model="openai:gpt-6-luna")
        >>> verifier = TrainedVerifier("models/teams", pass_threshold=0.5)
        >>> step = Step("sort", sort, verifier=verifier)
        >>> wrap(step).run_sync(Task("Sort it", {"text": "The courier lost my parcel."})).status
        'waiting'

    Args:
        model: The model's folder, Hugging Face id or object store URL.
        pass_threshold: The lowest value of ``1 - score`` that passes. A higher value stops more
            outputs. By default, the model's stored threshold stops about 10 % of the right outputs.
        revision: For a Hugging Face id, a branch, tag or commit.

    Raises:
        InvalidConfig: The model is missing, incomplete or of another kind.
    """

    def __init__(
        self,
        model: str | os.PathLike[str],
        *,
        pass_threshold: float | None = None,
        revision: str = "",
    ) -> None:
        opened = _InProcessModel(model, None, {"revision": revision})
        if opened.settings.mode not in ENCODER_MODES or opened.files.adapter:
            raise InvalidConfig(
                "model must be a classifier or head of `agentraft verifier train`, got "
                f"{os.fspath(model)}. Use VLLMVerifier for adapters and other models."
            )
        super().__init__(opened, pass_threshold)


class _InProcessModel(ServedModel):
    source = "trained"

    def engines(self) -> tuple[EngineSettings, ...]:
        return ()

    def missing(self) -> tuple[str, ...]:
        message = describe_missing(f"The verifier {self.name}", "encoder")
        return (message,) if message else ()

    async def _score_on_engine(
        self, inputs: Sequence[Input], timeout_s: float
    ) -> Scores | VerifierFault:
        try:
            async with asyncio.timeout(timeout_s):
                return await score_in_process(self.settings, inputs)
        except TimeoutError:
            message = f"the model was still loading or busy after {timeout_s:.3g} s"
            return VerifierFault(FaultKind.TIMEOUT, message, self.name)
