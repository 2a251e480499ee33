"""A classifier of ``agentraft verifier train`` as the model of an `llm` step.

A classifier with a class that the step lacks is rejected. A classifier does not read a placeholder
that had one value in the whole pilot, such as the `{topic}` of a question. It abstains on rows with
another value, with a warning, unless it was trained with `--inputs`.
"""

import json
import socket
from collections.abc import Iterable
from typing import Any

from agentraft_ray._core.protocol.data.values import StageCounts
from agentraft_ray._prompts.classes import Guess, OutputClasses
from agentraft_ray._providers.connections import has_fleet
from agentraft_ray._serving.addresses import resolve
from agentraft_ray._serving.encoders.classifier import INPUT_VERSION, read_config
from agentraft_ray._serving.encoders.in_process import InProcessModel
from agentraft_ray._serving.encoders.loaded import load_classifier, load_tokenizer
from agentraft_ray._serving.encoders.stage_record import StageRecord, read_stage_record
from agentraft_ray._serving.model_files import open_model
from agentraft_ray._serving.options import engine_settings
from agentraft_ray._serving.served_model import ServedModel
from agentraft_ray._serving.settings import EngineOptions, Scores
from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.model_waits import around_model_waits
from agentraft_ray._util.outages import KnownOutage, Outage
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray._values.classes import class_of
from agentraft_ray._values.comparison import content_digest
from agentraft_ray.errors import AgentRaftError, InvalidConfig, MissingExtra, NonRetryableError
from agentraft_ray.pipeline import StepContext
from agentraft_ray.pipeline._placeholders import values_named
from agentraft_ray.taxonomy import FaultKind

_TIMEOUT_S = 900.0  # It includes the download of the model, so the step's timeouts do not apply.
_MAX_LISTED_CLASSES = 20


class TrainedModel:
    """A `ClassModel` whose encoder runs in this process, or else on a vLLM server.

    Args:
        name: The model's name in the step, ``trained:ADDRESS``.
        classes: The classes of the step.
        options: The settings of its server. With None, it has a server only on a cluster whose
            worker lacks PyTorch.

    Raises:
        InvalidConfig: The files are not those of a classifier for these classes.
    """

    def __init__(self, name: str, classes: OutputClasses, options: EngineOptions | None) -> None:
        address = name.partition(":")[2]
        files = open_model(resolve(address, (options or {}).get("revision", "")), None)
        if files.kind != "embed" or files.base is None or files.adapter:
            raise InvalidConfig(
                f"{name!r} must be a classifier of `agentraft verifier train`, got another kind "
                "of model. Train it with --method classifier."
            )
        if files.trained_prompt not in ("", INPUT_VERSION):
            raise InvalidConfig(f"{name!r} has an outdated format. Train it again.")
        if files.forced:
            warn_once("%s was saved by force, although %s.", files.name, files.forced)
        self._name = name
        self._files = files
        self._config = read_config(files.base)
        self._record = read_stage_record(files.base)
        self._classes = classes
        self._values = self._values_by_class()
        self._is_served = options is not None
        self._settings = engine_settings(files, options or {})

    def _values_by_class(self) -> dict[str | None, Any]:
        """Return the step's value for each class of the classifier, or raise InvalidConfig."""
        field = self._config.field
        fields = self._classes.fields
        if fields.keys() != {field}:
            wanted = f"a record with only the field {field!r}" if field else "a single class"
            given = "a single class" if "" in fields else f"the fields {', '.join(fields)}"
            raise InvalidConfig(
                f"The output of {self._name!r} must be {wanted}, got {given}. Ask for that class "
                "in a step of its own."
            )
        values = {class_of(value): value for value in fields[field]}
        if unknown := [name for name in self._config.classes if name not in values]:
            raise InvalidConfig(
                f"The classes of {self._name!r} must be values of the step's output, got "
                f"{_format_classes(unknown)}. Train it again on a pilot with the present classes."
            )
        return values

    @property
    def identity(self) -> str:
        return self._files.digest

    @property
    def version(self) -> str:
        return self._settings.version

    @property
    def min_probability(self) -> float:
        if self._record.min_probability is None:
            raise InvalidConfig(
                f"{self._name!r} can verify, but has no threshold for answering, because "
                f"{self._record.problem}. Run batch.run(sample=1000) without this stage, and "
                "train on that batch."
            )
        return self._record.min_probability

    def training_counts(self, min_probability: float) -> StageCounts | None:
        return counts_of(self._record, min_probability) if self._record.rows else None

    def warnings(self, prompt_id: str, next_models: tuple[str, ...]) -> list[str]:
        found = []
        record = self._record
        if unlearned := [str(name) for name in self._values if name not in self._config.classes]:
            found.append(
                f"{self._name} has not learned {len(unlearned)} of the step's classes: "
                f"{_format_classes(unlearned)}. It may give their rows another class."
            )
        advice = "so its threshold may not suit this step. Audit a sample, or run a new pilot."
        if record.prompt_id not in ("", prompt_id):
            found.append(f"{self._name} has learned from another prompt, {advice}")
        if record.models and next_models and set(next_models) != set(record.models):
            found.append(
                f"{self._name} has learned from {', '.join(record.models)} instead of "
                f"{', '.join(next_models)}, {advice}"
            )
        return found

    async def guess(self, ctx: StepContext) -> Guess | str:
        inputs = self._config.inputs
        values = values_named(inputs.names, ctx.task, ctx.outputs)
        if not values:
            raise NonRetryableError(f"{inputs.flaw(values)}. Restore that name, or train again.")
        if flaw := inputs.flaw(values) or self._changed_constant(ctx):
            return flaw
        with around_model_waits.get()():
            try:
                vector = await self._vector(inputs.text(values))
                classifier = await in_thread(load_classifier, self._files)
            except (InvalidConfig, MissingExtra) as error:
                raise self._outage(FaultKind.UNAVAILABLE, str(error)) from None
        name, probability = classifier.best(vector, inputs.key(values))
        return Guess(self._classes.output({self._config.field: self._values[name]}), probability)

    def _changed_constant(self, ctx: StepContext) -> str:
        """Return the reason why a row may ask another question than the pilot did, or ""."""
        for name, expected in self._config.inputs.constants:
            values = values_named([name], ctx.task, ctx.outputs)
            if values and content_digest(values, [name]) != expected:
                reason = f"{name!r} has another value than in all rows of its pilot"
                warn_once("%s abstains if %s. Run a new pilot.", self._name, reason)
                return reason
        return ""

    async def _vector(self, text: str) -> list[float]:
        def encode() -> list[int]:
            return load_tokenizer(self._files).encode_start(text, self._settings.max_prompt_tokens)[
                0
            ]

        model: ServedModel = InProcessModel(self._files, self._settings)
        if self._is_served or (has_fleet() and model.missing(self._name)):
            model = ServedModel(self._files, self._settings)
        if problem := model.missing(f"The model {self._name}"):
            raise MissingExtra(problem)
        answer = await model.score([await in_thread(encode)], _TIMEOUT_S)
        if isinstance(answer, Scores):
            return answer.probabilities[0]
        if answer.is_outage or answer.kind is FaultKind.UNAVAILABLE:
            # A start is no overload, so it must not lower the concurrency of a batch.
            kind = FaultKind.CONNECTION if answer.is_outage else answer.kind
            raise self._outage(kind, answer.message)
        raise AgentRaftError(f"{self._name}: {answer.message}")

    def _outage(self, kind: FaultKind, message: str) -> KnownOutage:
        if kind is FaultKind.UNAVAILABLE:
            message = f"on the node {socket.gethostname()}: {message}"
        outage = Outage(kind, is_harmless=True, endpoint=self._name, has_answered=True)
        return KnownOutage(message, outage=outage)


def counts_of(record: StageRecord, min_probability: float) -> StageCounts:
    """Return the counts of the training rows at a threshold, as if all were spot checks."""
    predictions = (
        StageCounts.of_prediction(probability, has_abstained=probability < min_probability)
        for probability in (*record.agreeing, *record.differing)
    )
    counts = sum(predictions, StageCounts())
    return counts + StageCounts(
        rows=record.rows,
        spot_checks=record.rows - counts.abstained,
        differing=sum(probability >= min_probability for probability in record.differing),
    )


def _format_classes(classes: Iterable[str]) -> str:
    names = [str(json.loads(name)) for name in classes]
    if len(names) > _MAX_LISTED_CLASSES:
        names[_MAX_LISTED_CLASSES:] = ["..."]
    return ", ".join(names)
