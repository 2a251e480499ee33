"""Trains a verifier, measures it, and saves it unless the measurement speaks against it."""

import dataclasses
import importlib
import json
import math
import os
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import msgspec

from agentraft_ray._serving.addresses import folder_address, resolve
from agentraft_ray._serving.model_files import TRAINING_RECORD
from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.main_guard import check_main_guard
from agentraft_ray.batch._quality.trained_rows import TrainedRows
from agentraft_ray.client._client import Client
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._measurement.measure import measure_scores
from agentraft_ray.evaluation._measurement.report import MIN_GROUPS, Scored, VerifierReport
from agentraft_ray.evaluation._training import gate
from agentraft_ray.evaluation._training.class_examples import ClassData
from agentraft_ray.evaluation._training.dataset import (
    MIN_TRAINING_GROUPS,
    LabelledOutput,
    OutputData,
    check_labels,
    has_labels,
    row_keys,
)
from agentraft_ray.evaluation._training.destination import ModelDestination
from agentraft_ray.evaluation._training.first_stage import StageResult, choose_stage
from agentraft_ray.evaluation._training.job import Trained, TrainingJob, loading, quiet_libraries
from agentraft_ray.evaluation._training.settings import (
    BASE_MODELS,
    FINE_TUNING_METHODS,
    MAX_ROWS,
    Method,
    Settings,
)
from agentraft_ray.evaluation._training.sources import (
    StoreAccess,
    TrainingSources,
    read_sources,
    training_data,
)
from agentraft_ray.evaluation._training.stored_labels import batches_of, mark_trained
from agentraft_ray.taxonomy import MAX_SCORE

_Path = str | os.PathLike[str]

# With fewer right outputs, the threshold would often stop twice the intended share, or almost none.
_MIN_THRESHOLD_LABELS = 30
_USAGES = {"spans": "FaithfulnessVerifier(model={!r})", "lora": "VLLMVerifier({!r})"}
_NOT_MEASURED = (
    f"The accuracy was not measured. That needs {MIN_TRAINING_GROUPS} right and "
    f"{MIN_TRAINING_GROUPS} wrong outputs from an audit, known answers or a file."
)


@dataclass(frozen=True, kw_only=True)
class TrainingResult:
    """The result of `train_verifier`. Print it for a report.

    Attributes:
        address: The place of the saved model, or None if it was not saved.
        method: "classifier", "head", "spans" or "lora".
        report: The results on rows that the scoring weights have not seen, or None if there were
            too few labels from audits, known answers and files.
        objection: The reason why the model has not passed the gate, or "".
        pass_threshold: The model's default `pass_threshold`.
        threshold_basis: The outputs that set the threshold, such as "right outputs".
        stopped_share: The share of those outputs that the model does not pass, from 0 to 1.
        cost: The time that the model took for one verdict, as text.
        scores: The score of each output in the report, in the order of the data.
    """

    address: str | None
    method: Method
    report: VerifierReport | None
    objection: str
    pass_threshold: float
    threshold_basis: str
    stopped_share: float
    cost: str
    scores: tuple[float, ...] = dataclasses.field(repr=False)
    _stage: StageResult | None = dataclasses.field(repr=False)

    @property
    def min_probability(self) -> float | None:
        """The default threshold of a classifier as a first stage, or None if it may only verify.

        With 300 random labels or more, it is the threshold with the fewest errors on those rows,
        and promises nothing. Training reports the change in errors with an interval, which is
        optimistic because the same rows chose the threshold.

        With fewer labels, it is the lowest threshold that passes a binomial test. It promises with
        95 % confidence that at most 5 % of all rows differ from the large model. A rare class can
        vanish within those 5 %, so training names each class whose rows the stage often gives to
        another class.
        """
        return self._stage.record.min_probability if self._stage else None

    @property
    def answered_share(self) -> float:
        """The share of the pilot's rows that this stage would answer, from 0 to 1."""
        return self._stage.answered_share if self._stage else 0.0

    def __str__(self) -> str:
        accuracy = f"Results on rows that the scoring weights have not seen:\n{self.report}"
        lines = [accuracy if self.report else _NOT_MEASURED]
        lines.append(
            f"The default pass_threshold is {self.pass_threshold:.3f}, which stops "
            f"{100 * self.stopped_share:.0f} % of the {self.threshold_basis}. A verdict took "
            f"{self.cost}."
        )
        if self.report:
            lines.append(
                "The share of right outputs that it stops is optimistic, because the same outputs "
                "have chosen pass_threshold."
            )
        if self.address is None:
            lines.append(
                f"The model was not saved, because {self.objection}. Label more outputs, try "
                "another --model, or pass --force to save it anyway."
            )
        else:
            saved = f"Saved by force, although {self.objection}" if self.objection else "Saved"
            usage = _USAGES.get(self.method, "TrainedVerifier({!r})")
            lines.append(f"{saved}. Use it with {usage.format(self.address)}.")
            lines += self._stage.lines(self.address) if self._stage else ()
        return "\n".join(lines)


async def train_verifier(
    out: _Path,
    *,
    batch: str | Sequence[str] = (),
    files: _Path | Sequence[_Path] = (),
    client: Client | Coordinator | None = None,
    step: str | None = None,
    field: str | None = None,
    inputs: str | Sequence[str] = (),
    method: Method | None = None,
    model: _Path | None = None,
    test: _Path | None = None,
    max_rows: int = MAX_ROWS,
    max_prompt_tokens: int | None = None,
    trust_verifiers: bool = False,
    trainer_options: str = "",
    force: bool = False,
) -> TrainingResult:
    """Train a verifier on a batch or on files, measure it, and save it if it passes the gate.

    This is ``agentraft verifier train``. It prints its progress and its warnings about the data.

    A classifier needs at least 50 different rows. Its default encoder,
    `sentence-transformers/all-MiniLM-L6-v2`, reads the first 512 tokens, and training warns if
    inputs are longer. Training also warns if the encoder needs more than 1.7 tokens per word. The
    encoder then hardly knows the language, and the classifier can be useless although it passes the
    gate. Only the steps of the batch's own pipeline are read. To train on a child run, write its
    inputs and outputs to a file.

    For a classifier, a class that a human has entered or confirmed replaces the output, and counts
    ten times. An output that is only marked as wrong measures the classifier, but does not train
    it. So enter the correct class when you audit. `trust_verifiers` finds retried outputs only if
    they ran with `wrap(keep_rejected=True)`.

    Write a known answer like an output: `true` or `false`, an enum's value, or `null` for None. A
    blank cell means that the answer is not known. With `field`, a batch's known answer is either
    the whole record in JSON, or only that field. A record that is only marked as wrong is not used,
    because the error may be in another field. The report counts the errors in `field`, whereas
    `measure_verifier` and an audit's shadow count those in all fields.

    A classifier with fewer than 10 right or 10 wrong labels is saved without a measurement. With
    fewer than 30 right labels, its threshold stops 10 % of all outputs.

    If the gate rejects a span model or an adapter, its last checkpoint stays, so that `force` can
    save it without training again.

    The default encoder of a head, `cross-encoder/nli-MiniLM2-L6-H768`, reads 512 tokens of English.
    For heads, classifiers and span models, `model` may be any BERT, RoBERTa, XLM-RoBERTa or
    ModernBERT.

    With more than 300 classes, pass `method="classifier"`. For inputs that are not English, try the
    model `sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2`.

    The command exits with 1 if the model is not saved.

    An adapter of a 7B model with prompts of 8,192 tokens should need about 21 GB of GPU memory. To
    use less, lower `max_prompt_tokens`, or pass `--load_in_4bit` in `trainer_options`.

    Example::

        result = await train_verifier("./models/intents", batch="june", client=coordinator)
        print(result)
        step = Step("sort", prompt, verifier=TrainedVerifier("./models/intents"))

    Args:
        out: A new folder, or the URL of an object store. It also holds the checkpoints, from which
            an interrupted call resumes if it is repeated on the same data. Everyone who can write
            there must be trusted.
        batch: The names of batches, whose outputs, audits, known answers and reviews are used.
        files: The paths or URLs of files in the format of `read_cases`. Without files and batches,
            the data are the reviews of all finished runs.
        client: The client or coordinator of the store. Defaults to ``Client()``.
        step: The step to verify. For a classifier, it defaults to the audited or the last step.
        field: The field of a record that holds the class, such as ``order.kind``. Defaults to
            the only field of a batch's records, if that is a class.
        inputs: The inputs and earlier steps from which a classifier predicts the class. Defaults to
            those that the step's prompt names, or to its only input.
        method: "classifier" predicts the class from the inputs, and is the default for a `Literal`,
            an enum or a bool. "head" tells right from wrong outputs, and is the default otherwise.
            "spans" fine-tunes an encoder to find the unsupported parts of free text. "lora"
            fine-tunes an instruct model.
        model: The base model's folder, Hugging Face id or URL. Each method has a default.
        test: A file whose labels measure the model, in place of the labels of the training data.
        max_rows: The size of the random sample of each batch or file. Up to as many labelled rows
            and reviewed rows are added.
        max_prompt_tokens: The number of tokens that the model reads. Defaults to its context size.
        trust_verifiers: Whether the verdicts of the pipeline's checks also train a head or adapter.
        trainer_options: Command-line options for the trainer of Transformers with the method
            "spans", or for TRL with "lora".
        force: Whether to save a model that fails the gate. The model is marked as such.

    Returns:
        The result, whose `address` is None if the model was not saved.

    Raises:
        InvalidConfig: An argument is invalid, or the data cannot train a model.
        BatchNotFound: The store has no such batch.
        MissingExtra: The extra `train`, or `lora` for that method, is not installed.
    """
    check_main_guard()
    settings = Settings(
        out=os.fspath(out),
        batches=_to_name_list(batch),
        files=_to_name_list(files),
        test=None if test is None else os.fspath(test),
        step=step,
        field=field,
        inputs=_to_name_list(inputs),
        method=method,
        model=folder_address(model) if isinstance(model, os.PathLike) else model,
        max_rows=max_rows,
        max_prompt_tokens=max_prompt_tokens,
        trust_verifiers=trust_verifiers,
        trainer_options=trainer_options,
        force=force,
    )

    @asynccontextmanager
    async def connect() -> AsyncIterator[Client]:
        if client is None:
            async with Client() as own:
                yield own
        else:
            yield client if isinstance(client, Client) else client.client

    async def pipeline_of(_client: Client, _batch: str) -> Coordinator | None:
        return None if isinstance(client, Client) else client

    return await train(settings, StoreAccess(connect, pipeline_of))


def _to_name_list(names: _Path | Sequence[_Path]) -> list[str]:
    if not isinstance(names, str | os.PathLike | Sequence):
        raise InvalidConfig(f"batch, files and inputs must be names, got {type(names).__name__}.")
    several = [names] if isinstance(names, str | os.PathLike) else names
    return [os.fspath(name) for name in several]


async def train(settings: Settings, store: StoreAccess) -> TrainingResult:
    """Run `train_verifier` with these settings."""
    destination = ModelDestination(settings.out)
    await in_thread(destination.check)
    sources = await read_sources(settings, store)
    data: ClassData | OutputData = await in_thread(training_data, sources, settings)
    method = sources.method
    require_extra("Training a verifier", "lora" if method == "lora" else "train")
    async with _job(settings, method, destination) as job:
        if isinstance(data, OutputData) and data.test:
            data = await _without_seen_tests(data, await in_thread(job.read_base_rows))
        trained: Trained = await in_thread(_fit, method, job, data)
        result = await _measure_result(sources, data, trained)
        if result.objection and not settings.force:
            # The last checkpoint of a fine-tuned model lets --force save it without training.
            if method not in FINE_TUNING_METHODS:
                await in_thread(destination.delete_checkpoints)
            return result
        _write_record(job, data.outputs, trained, result)
        if batches_of(data.outputs):
            async with store.connect() as client:
                await mark_trained(client, data.outputs)
        await in_thread(destination.finish, job.folder)
    return replace(result, address=folder_address(settings.out))


@asynccontextmanager
async def _job(
    settings: Settings, method: Method, destination: ModelDestination
) -> AsyncIterator[TrainingJob]:
    """Yield a job with a reserved destination, a downloaded base model and a temporary folder."""
    name = settings.model or BASE_MODELS[method]
    await in_thread(destination.start)
    print(f"Training on {name} with the method {method} ...", flush=True)
    try:
        with loading(name, "a model"):
            base = await in_thread(resolve, name)
            base_folder = await in_thread(base.directory)
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
            yield TrainingJob(
                base=base,
                base_folder=base_folder,
                folder=Path(temporary, "model"),
                destination=destination,
                max_prompt_tokens=settings.max_prompt_tokens,
                trainer_options=settings.trainer_options,
            )
    except InvalidConfig:
        await in_thread(destination.release)
        raise
    await in_thread(destination.release)


async def _without_seen_tests(data: OutputData, base_rows: Sequence[str]) -> OutputData:
    """Return the data without the test groups that have trained the base model."""
    seen = TrainedRows.from_keys(base_rows)
    groups = {output.group for output in data.test if await seen.includes(output.case.request.task)}
    unseen = [output for output in data.test if output.group not in groups]
    if groups:
        check_labels("Test data that --model has not seen", unseen, MIN_GROUPS)
    return data._replace(test=unseen)


def _fit(method: Method, job: TrainingJob, data: ClassData | OutputData) -> Trained:
    module = importlib.import_module(f"{__package__}.{method}")
    with quiet_libraries():
        trained: Trained = module.train(job, data)
    if any(map(math.isnan, trained.scores)):
        raise InvalidConfig("Training diverged. Lower --learning_rate in --trainer-options.")
    return trained


class _Evidence(NamedTuple):
    """The scored outputs that measure a model, and the scores that set its threshold."""

    tested: list[tuple[LabelledOutput, float]]
    threshold_scores: list[float]
    threshold_basis: str


def _evidence(data: ClassData | OutputData, scores: Sequence[float]) -> _Evidence:
    if isinstance(data, OutputData):
        scored = list(zip(data.test or data.training, scores, strict=True))
        tested = [(output, score) for output, score in scored if output.case.is_representative]
        if not has_labels([output for output, _ in tested], MIN_GROUPS):
            return _Evidence([], _right_scores(scored), "right outputs in reviews")
        return _Evidence(tested, _right_scores(tested), "right outputs")
    examples = list(zip(data.examples, scores, strict=True))
    tested = [(example.source, score) for example, score in examples if example.is_test]
    right = _right_scores(tested)
    if not has_labels([output for output, _ in tested], MIN_TRAINING_GROUPS):
        tested = []
    if len(right) >= _MIN_THRESHOLD_LABELS:
        return _Evidence(tested, right, "right outputs")
    sampled = [score for example, score in examples if example.source.is_sampled]
    return _Evidence(tested, sampled, "outputs")


def _right_scores(scored: Sequence[tuple[LabelledOutput, float]]) -> list[float]:
    return [score for output, score in scored if output.case.is_right]


async def _measure_result(
    sources: TrainingSources, data: ClassData | OutputData, trained: Trained
) -> TrainingResult:
    tested, threshold_scores, basis = _evidence(data, trained.scores)
    threshold = gate.pass_threshold(threshold_scores)
    report = None

    def is_stopped(score: float) -> bool:
        return score == MAX_SCORE or 1 - score < threshold  # An abstention has the highest score.

    if tested:
        report = await measure_scores(
            [replace(output.case, group=output.group) for output, _ in tested],
            Scored("The trained verifier", [score for _, score in tested]),
            [is_stopped(score) for _, score in tested],
            [data.field] if isinstance(data, ClassData) else sources.class_fields,
        )
    stage = None
    if isinstance(data, ClassData):
        stage = choose_stage(data, trained.guesses, sources.step)
    return TrainingResult(
        address=None,
        method=sources.method,
        report=report,
        objection=gate.objection(sources.method, report),
        pass_threshold=threshold,
        threshold_basis=basis,
        stopped_share=sum(map(is_stopped, threshold_scores)) / len(threshold_scores),
        cost=trained.cost,
        scores=tuple(score for _, score in tested),
        _stage=stage,
    )


def _write_record(
    job: TrainingJob, outputs: Sequence[LabelledOutput], trained: Trained, result: TrainingResult
) -> None:
    record: dict[str, object] = {
        "method": result.method,
        "base": job.base.address,
        "trainer_options": job.trainer_options,
        "results": str(result.report or _NOT_MEASURED).splitlines(),
        "forced": result.objection or False,
        "pass_threshold": result.pass_threshold,
        "prompt": trained.prompt,
        "max_prompt_tokens": trained.max_tokens,
        "rows": sorted({*row_keys(outputs), *job.read_base_rows()}),
    }
    if result._stage is not None:
        record["stage"] = msgspec.to_builtins(result._stage.record)
    (job.folder / TRAINING_RECORD).write_text(json.dumps(record, indent=2) + "\n", encoding="utf-8")
