"""``agentraft verifier train``: fine-tunes the model stage of `FaithfulnessVerifier`.

The trained model is measured on held-out documents.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.intervals import Proportion
from agentraft_ray.errors import ErrorType, InvalidConfig, VerifierUnavailable
from agentraft_ray.evaluation._training.dataset import (
    LabelledOutput,
    examples_of,
    read_outputs,
    schedule,
    split,
)
from agentraft_ray.evaluation._training.finetune import Settings, finetune
from agentraft_ray.taxonomy import VerdictKind
from agentraft_ray.verifier.calibration._cases import AUDIT, LabelledCase, write_cases
from agentraft_ray.verifier.calibration._measurement import auroc, score_of, verify_cases
from agentraft_ray.verifier.faithfulness import FaithfulnessVerifier

_MIN_TRAINING_OUTPUTS = 10  # The minimum number of outputs with each label.
TRAINING_RECORD = "training.json"
_RELEVANT_LABELS = {ErrorType.NONE, ErrorType.HALLUCINATION, ErrorType.CONTRADICTION}


def train(
    files: Sequence[Path],
    settings: Settings,
    *,
    out: Path,
    holdout: float,
    save_holdout: Path | None,
    trust_verifiers: bool,
) -> None:
    """Fine-tune a model, save it to `out`, and print its quality on held-out documents."""
    _check_options(files, settings, out, holdout, save_holdout)
    outputs = _usable([output for path in files for output in read_outputs(path)], trust_verifiers)
    training, held_out = split(outputs, holdout)
    _check_labels("Training", training, _MIN_TRAINING_OUTPUTS)
    _check_labels("Held-out", held_out, 1)
    require_extra("Training a verifier", "train")
    cases = [replace(output.case, group=output.document) for output in held_out]
    if save_holdout:
        write_cases(save_holdout, cases)
    examples = [example for output in training for example in examples_of(output)]
    plan = schedule(examples, settings.epochs, random.Random(settings.seed))
    print(
        f"Fine-tuning {settings.model} on {sum(len(example.pairs) for example in plan.examples)} "
        "sentences in total.",
        flush=True,
    )
    finetune(plan, out, settings)
    record = {
        "settings": settings._asdict(),
        "trained_on": sorted({output.document for output in training}),
    }
    (out / TRAINING_RECORD).write_text(json.dumps(record, indent=2) + "\n", encoding="utf-8")
    print(f"Saved. Use it with FaithfulnessVerifier(model={str(out)!r}).", flush=True)
    print(f"Verifying {len(cases)} held-out outputs. Parentheses hold 95% intervals.", flush=True)
    without = _measure("without a model", FaithfulnessVerifier(), cases)
    if _measure("with the model", FaithfulnessVerifier(out), cases) <= without:
        print(
            "The model does not improve the AUROC. Label more outputs, add spans, or use "
            "FaithfulnessVerifier() without it."
        )


def _measure(title: str, verifier: FaithfulnessVerifier, cases: Sequence[LabelledCase]) -> float:
    """Print the quality of a verifier at its default threshold, and return its AUROC."""
    verdicts = asyncio.run(verify_cases(verifier, cases, max_concurrency=1))
    if faults := [verdict for verdict in verdicts if verdict.kind is VerdictKind.FAULT]:
        raise VerifierUnavailable(
            f"The verifier failed on {len(faults)} held-out outputs. First failure: "
            f"{faults[0].reasoning}"
        )
    right, wrong = (
        [pair for pair in zip(cases, verdicts, strict=True) if pair[0].is_right is is_right]
        for is_right in (True, False)
    )
    area = auroc(
        [score_of(verdict) for _, verdict in right], [score_of(verdict) for _, verdict in wrong]
    )
    print(f"{title}: AUROC {area:.2f}")
    for label, judged in (("recall", wrong), ("false alarms", right)):
        stopped = sum(not verdict.passed for _, verdict in judged)
        groups = len({case.group for case, _ in judged})
        print(
            f"  {label:14}{Proportion(stopped, len(judged), groups)}",
            flush=True,
        )
    return area


def _check_options(
    files: Sequence[Path], settings: Settings, out: Path, holdout: float, save_holdout: Path | None
) -> None:
    for name in ("epochs", "layers", "learning_rate", "batch_size"):
        if not 0 < getattr(settings, name) < math.inf:
            raise InvalidConfig(
                f"--{name.replace('_', '-')} must be positive, got {getattr(settings, name)}."
            )
    if not 0 < holdout < 1:
        raise InvalidConfig(f"--holdout must be between 0 and 1, got {holdout}.")
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        raise InvalidConfig(
            f"--out must be a new or empty folder, got {out}. Remove it or choose another name."
        )
    if not os.access(
        next(folder for folder in (out, *out.resolve().parents) if folder.exists()),
        os.W_OK,
    ):
        raise InvalidConfig(f"--out must be in a writable folder, got {out}.")
    if save_holdout and save_holdout.resolve() in [path.resolve() for path in files]:
        raise InvalidConfig(f"--save-holdout must not be an input file, got {save_holdout}.")


def _usable(outputs: Sequence[LabelledOutput], trust_verifiers: bool) -> list[LabelledOutput]:
    trusted = [output for output in outputs if trust_verifiers or output.case.is_reviewed]
    if skipped := len(outputs) - len(trusted):
        print(
            f"Skipped {skipped} outputs that only a verifier has labelled. --trust-verifiers "
            "includes them."
        )
    # Denials and the labels of an audit have no error type, so they are kept too.
    relevant = [
        output
        for output in trusted
        if output.case.expected in _RELEVANT_LABELS or output.case.origin in ("log:denied", AUDIT)
    ]
    if skipped := len(trusted) - len(relevant):
        print(f"Skipped {skipped} outputs whose error is neither HALLUCINATION nor CONTRADICTION.")
    return relevant


def _check_labels(part: str, outputs: Sequence[LabelledOutput], minimum: int) -> None:
    right = sum(output.case.is_right for output in outputs)
    counts = (
        f"{right} correct and {len(outputs) - right} wrong outputs from "
        f"{len({output.document for output in outputs})} documents"
    )
    if min(right, len(outputs) - right) < minimum:
        raise InvalidConfig(
            f"{part} data must have at least {minimum} correct and {minimum} wrong outputs, got "
            f"{counts}. Label outputs from more documents."
        )
    print(f"{part} data: {counts}.")
