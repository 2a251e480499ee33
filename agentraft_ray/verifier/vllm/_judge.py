"""A self-hosted model as a judge: its prompt format, and the meaning of its scores."""

import math
import os
from dataclasses import dataclass
from pathlib import Path

from agentraft_ray._serving.addresses import ModelVersion, is_hub_id, resolve
from agentraft_ray._serving.model_files import (
    ADAPTER_CONFIG,
    SUPPORTED_LABELS,
    TRAINING_RECORD,
    ModelFiles,
    open_model,
)
from agentraft_ray._serving.options import engine_settings
from agentraft_ray._serving.settings import (
    MAX_PROMPT_TOKENS,
    EngineOptions,
    EngineSettings,
    Mode,
    Scores,
)
from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.verifier._prompt import LABELS, PASS
from agentraft_ray.verifier.vllm._prompts import Prompter
from agentraft_ray.verifier.vllm._published import JudgeForm, form_of

_PASSES = {PASS, "NONE", "OK"}
_SUM_TOLERANCE = 0.02


@dataclass(frozen=True, slots=True)
class JudgeModel:
    """The files of a model that can give verdicts.

    Attributes:
        files: The validated files.
        labels: The label of each probability in a response. A trained classifier has none.
        form: The prompt format of a known third-party judge, or None.
    """

    files: ModelFiles
    labels: tuple[str, ...]
    form: JudgeForm | None = None

    def prompter(self) -> Prompter:
        """Return the builder of the model's inputs, for its default limit on their length.

        Raises:
            InvalidConfig: The model was trained on another version of the prompt.
        """
        files = self.files
        prompter = Prompter(files.kind, files.max_prompt_tokens, files.separator, self.form)
        if files.trained_prompt not in ("", prompter.version):
            raise InvalidConfig(
                f"{files.name} must be trained on the prompt {prompter.version}, got "
                f"{files.trained_prompt}. Train it again with this release."
            )
        return prompter

    def settings(self, options: EngineOptions) -> EngineSettings:
        """Return the settings of the model's server, or raise `InvalidConfig`."""
        form = self.form.name if self.form else ""
        return engine_settings(self.files, options, form, self.prompter().probe())

    def flaw(self, scores: Scores) -> str:
        """Return the reason why a response does not hold probabilities of `labels`, or ""."""
        if self.files.kind == "embed":
            return ""
        if self.files.kind == "spans":
            is_finite = all(math.isfinite(sum(row)) for row in scores.probabilities)
            return "" if is_finite else "the model must return finite probabilities"
        for row in scores.probabilities:
            # This comparison also rejects NaN.
            if len(row) != len(self.labels) or not all(0.0 <= share < math.inf for share in row):
                return f"the model must return {len(self.labels)} probabilities, got {row}"
            if abs(sum(row) - 1) > _SUM_TOLERANCE:
                return (
                    f"the model's probabilities must sum to 1, got {sum(row):.3f}. Use a head "
                    "with a softmax."
                )
        for row, named in zip(scores.probabilities, scores.top_labels, strict=False):
            if label_of(named) != label_of(expected := self.labels[row.index(max(row))]):
                return (
                    f"the server returned the label {named} instead of {expected}. Check that it "
                    "serves this model."
                )
        return ""


def open_judge(
    model: str | os.PathLike[str], kind: Mode | None, revision: str = "", *, is_remote: bool = False
) -> JudgeModel:
    """Validate a model or a LoRA adapter as a judge.

    Args:
        model: A folder, a Hugging Face id, or the URL of an object store.
        kind: The required kind of model, or None for the kind that its files describe.
        revision: The revision of a model from the hub.
        is_remote: Whether another machine serves the model. A hub id then needs no local files.

    Raises:
        InvalidConfig: The files are missing or truncated, or the model is of another kind.
    """
    name = os.fspath(model)
    if is_remote and is_hub_id(model, revision):
        form = form_of(name)
        title = f"{name}@{revision}" if revision else name
        kind = "generate" if form else kind or "classify"
        files = ModelFiles(name, title, "", kind, LABELS, MAX_PROMPT_TOKENS)
    else:
        source = resolve(model, revision)
        form = None if kind == "spans" else _published_form(name, source)
        files = open_model(source, "generate" if form else kind)
    if form:
        return JudgeModel(files, (PASS, form.error_type.value), form)
    if files.kind == "spans":
        labels = (PASS, ErrorType.HALLUCINATION.value)
        is_reversed = files.labels[0].casefold() not in SUPPORTED_LABELS
        return JudgeModel(files, labels[::-1] if is_reversed else labels)
    if files.kind in ("classify", "head"):
        return JudgeModel(files, _error_labels(files.model, files.labels))
    return JudgeModel(files, LABELS if files.kind == "generate" else ())


def _published_form(given: str, source: ModelVersion) -> JudgeForm | None:
    """Return the prompt format of a published judge, by its id, folder name or configuration."""
    if TRAINING_RECORD in source:
        return None
    config = source.json(ADAPTER_CONFIG if ADAPTER_CONFIG in source else "config.json")
    origin = Path(config.get("base_model_name_or_path") or config.get("_name_or_path") or "")
    # In the Hugging Face cache, a model's folder is named after its commit.
    names = [
        folder.parents[1].name if folder.parent.name == "snapshots" else folder.name
        for folder in (Path(given).absolute(), Path(source.address), origin)
    ]
    return form_of(" ".join(names))


def label_of(name: str) -> str:
    """Convert a classifier's label name to AgentRaft's label.

    >>> label_of("ok"), label_of("format")
    ('PASS', 'FORMAT')
    """
    return PASS if name.upper() in _PASSES else name.upper()


def _error_labels(model: str, named: tuple[str, ...]) -> tuple[str, ...]:
    found = tuple(map(label_of, named))
    if (
        len(set(found)) != len(found)
        or PASS not in found
        or len(found) < 2
        or not set(found) <= set(LABELS)
    ):
        raise InvalidConfig(
            f"The labels of {model} must be {PASS} and error types ({', '.join(LABELS[1:])}), got "
            f"{', '.join(named) or 'none'}. Correct id2label in its config.json."
        )
    return found
