"""`TrainedVerifier`: a trained head or classifier that runs without vLLM."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence

from agentraft_ray._util.extras import describe_missing
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier._engine_settings import ENCODER_MODES, EngineSettings, Input, Scores
from agentraft_ray.verifier.vllm._in_process import score_in_process
from agentraft_ray.verifier.vllm._model_verifier import ModelVerifier
from agentraft_ray.verifier.vllm._served_model import ServedModel

__all__ = ["TrainedVerifier"]


class TrainedVerifier(ModelVerifier):
    """A classifier or head of ``agentraft verifier train``, which runs on this process's CPU.

    Concurrent verdicts share a batch, which runs outside the event loop. On a cluster, each
    verifier actor loads the model, so its node needs the extra `encoder`. `VLLMVerifier` serves the
    same files on a GPU, with the same scores.

    A classifier's rejection gives no hint, and never repeats the model. The step escalates to its
    next model, or else waits for review. A classifier abstains on a class that it has not learned.

    Example::

        sort = llm("Classify: {text}", output=Intent, model=["openai:small", "openai:large"])
        step = Step("sort", sort, verifier=TrainedVerifier("models/intents"))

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
