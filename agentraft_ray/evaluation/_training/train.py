"""Trains a verifier, tests it, and saves it if it has a clear gain."""

from __future__ import annotations

import importlib
import json
import math
import os
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.ray_jobs import require_permanent
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.dataset import (
    MIN_TEST_GROUPS,
    MIN_TRAINING_GROUPS,
    LabelledOutput,
    check_labels,
    folds,
    grouped,
    row_keys,
)
from agentraft_ray.evaluation._training.gate import QualityGate, score
from agentraft_ray.evaluation._training.job import Trained, TrainingJob
from agentraft_ray.verifier.faithfulness import FaithfulnessVerifier
from agentraft_ray.verifier.vllm._models import TRAINING_RECORD

BASE_MODELS = {"head": "cross-encoder/nli-MiniLM2-L6-H768", "lora": "Qwen/Qwen2.5-7B-Instruct"}
"""The default base of each method. A method is a module that has a function ``train(job)``."""

_HOLDOUT_FOLDS = 4


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The options of the command. Raises InvalidConfig if one is invalid."""

    out: Path
    method: str = "head"
    model: str | None = None
    max_prompt_tokens: int | None = None
    trainer_options: str = ""
    force: bool = False

    def __post_init__(self) -> None:
        out = self.out
        if out.exists() and (not out.is_dir() or any(out.iterdir())):
            raise InvalidConfig(
                f"--out must be a new or empty folder, got {out}. Remove it or choose another name."
            )
        require_permanent("--out", out)
        if self.method == "head" and self.trainer_options:
            raise InvalidConfig("--trainer-options requires --method lora.")

    @property
    def base(self) -> str:
        """The base model. A folder is made absolute, because an adapter refers to it."""
        name = self.model or BASE_MODELS[self.method]
        return str(path.resolve()) if (path := Path(name).expanduser()).is_dir() else name


def train(
    outputs: Sequence[LabelledOutput],
    test: Sequence[LabelledOutput] | None,
    settings: Settings,
    before_saving: Callable[[], None],
) -> bool:
    """Train and test a model, print the result, and return whether the model was saved."""
    training, test = _split(outputs, test, settings.method)
    require_extra("Training a verifier", "lora" if settings.method == "lora" else "train")
    # With several GPUs, transformers would copy the model to all of them in every step.
    os.environ["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")  # TRL would report each run.
    os.environ.setdefault("TRANSFORMERS_VERBOSITY", "error")
    print(f"Training on {settings.base} with the method {settings.method} ...", flush=True)
    method = importlib.import_module(f"{__package__}.{settings.method}")
    out = settings.out.resolve()
    out.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".training-", dir=out.parent) as temporary:
        folder = Path(temporary, "model")
        options = settings.max_prompt_tokens, settings.trainer_options
        trained: Trained = method.train(
            TrainingJob(training, test, settings.base, folder, *options)
        )
        if any(map(math.isnan, trained.scored.scores)):
            raise InvalidConfig("Training diverged. Lower --learning_rate in --trainer-options.")
        tested = test or training
        gate = QualityGate(tested, trained.scored, score(FaithfulnessVerifier(), tested))
        source = "on the test data" if test else "of cross-validation by group"
        print(f"\nResults {source}:\n{gate}\n")
        if not gate.is_passed and not settings.force:
            print(
                "The model has no clear gain, so it was not saved. Label more outputs, try another "
                "--method, or pass --force to save it anyway."
            )
            return False
        _write_record(folder, settings, training, test, trained, gate)
        before_saving()
        folder.replace(out)
    caveat = "" if gate.is_passed else " without a clear gain"
    print(f"Saved{caveat}. Use it with VLLMVerifier({str(settings.out)!r}).")
    return True


def _split(
    outputs: Sequence[LabelledOutput], test: Sequence[LabelledOutput] | None, method: str
) -> tuple[list[LabelledOutput], list[LabelledOutput]]:
    """Return the training and test outputs. A head is cheap enough for cross-validation."""
    everything = grouped([*outputs, *(test or ())])
    training, held_out = everything[: len(outputs)], everything[len(outputs) :]
    seen = {output.group for output in training}
    if leaked := [output for output in held_out if output.group in seen]:
        raise InvalidConfig(
            f"--test must have other groups than the training data, got {len(leaked)} outputs with "
            f"a known group or input. Remove them, starting with {leaked[0].place}."
        )
    if test is None and method != "head":
        numbered = list(zip(training, folds(training, _HOLDOUT_FOLDS), strict=True))
        training = [output for output, fold in numbered if fold]
        held_out = [output for output, fold in numbered if not fold]
    check_labels("Training data", training, MIN_TRAINING_GROUPS)
    if test is not None or method != "head":
        check_labels("Test data", held_out, MIN_TEST_GROUPS)
    return training, held_out


def _write_record(
    folder: Path,
    settings: Settings,
    training: Sequence[LabelledOutput],
    test: Sequence[LabelledOutput],
    trained: Trained,
    gate: QualityGate,
) -> None:
    record: dict[str, object] = {
        "method": settings.method,
        "base": settings.base,
        "trainer_options": settings.trainer_options,
        "results": str(gate).splitlines(),
        "trained_on": sorted({output.group for output in training}),
        "rows": sorted({*row_keys([*training, *test])}),
        "prompt": trained.prompter.version,
        "max_prompt_tokens": trained.prompter.max_tokens,
    }
    (folder / TRAINING_RECORD).write_text(json.dumps(record, indent=2) + "\n", encoding="utf-8")
