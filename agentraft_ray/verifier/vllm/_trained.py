"""`TrainedVerifier`: a trained head or classifier that runs without vLLM."""

import os

from agentraft_ray._serving.encoders.in_process import InProcessModel
from agentraft_ray._serving.settings import ENCODER_MODES
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier.vllm._judge import open_judge
from agentraft_ray.verifier.vllm._model_verifier import ModelVerifier


class TrainedVerifier(ModelVerifier):
    """A verifier that runs a small model from ``agentraft verifier train`` on this process's CPU.

    The model is a classifier, which predicts a step's class from its inputs, or a head, which tells
    right from wrong outputs. If a classifier rejects an output, the step moves to its next model
    without a hint, or else waits for review. A classifier abstains on a class that it has not
    learned.

    It needs the extra `encoder`. On a cluster, so does the node of each verifier actor. Concurrent
    verdicts are computed together, outside the event loop. `VLLMVerifier` serves the same files on
    a GPU, with the same scores.

    After a classifier's doubt in a child run, the parent step does not repeat the child. An
    operator's `retry` runs the step again, without a hint. The reviewer sees the verdict's
    reasoning, but no model does. With `ctx.call(verify=)`, a classifier's doubt raises
    `CallRejected`, as any other rejection does.

    Examples:
        First run ``agentraft verifier train --batch june --out ./models/teams``. At a threshold of
        0.5, the classifier rejects an output if it finds another class more probable. Here the
        step's model answers "billing", so the run waits for review.

        >>> from typing import Literal
        >>> from agentraft_ray import Step, Task, llm, wrap
        >>> from agentraft_ray.verifier import TrainedVerifier
        >>> Team = Literal["billing", "delivery", "login"]
        >>> sort = llm("Choose the team: {text}", output=Team, model="openai:gpt-6-luna")
        >>> verifier = TrainedVerifier("./models/teams", pass_threshold=0.5)
        >>> step = Step("sort", sort, verifier=verifier)
        >>> wrap(step).run_sync(Task("Sort it", {"text": "The courier lost my parcel."})).status
        'waiting'

    Args:
        model: The model's folder, Hugging Face id or object store URL. Start a relative folder
            with ``./``, or pass a `Path`.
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
        judge = open_judge(model, None, revision)
        if judge.files.kind not in ENCODER_MODES or judge.files.adapter:
            raise InvalidConfig(
                "model must be a classifier, head or span model of `agentraft verifier train`, "
                f"got {os.fspath(model)}. Use VLLMVerifier for adapters and other models."
            )
        opened = InProcessModel(judge.files, judge.settings({"revision": revision}))
        super().__init__(judge, opened, pass_threshold)
