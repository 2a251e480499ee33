"""Reads the files and batches of a training run, and chooses its method.

A file has no types, so its outputs count as classes if they are short values that occur at least
four times on average. `--method` overrides that.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from agentraft_ray._core.protocol.data.plan import Plan, StepSpec
from agentraft_ray._util.blocking import in_thread
from agentraft_ray._values.classes import are_classes, class_of
from agentraft_ray._values.shapes import Shape
from agentraft_ray.client._client import Client
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.class_examples import ClassData, choose_inputs, class_data
from agentraft_ray.evaluation._training.corrections import with_spans
from agentraft_ray.evaluation._training.dataset import (
    LabelledOutput,
    OutputData,
    assign_groups,
    of_step,
    read_outputs,
    split,
    usable,
)
from agentraft_ray.evaluation._training.settings import Method, Settings
from agentraft_ray.evaluation._training.stored_labels import BatchSample, reviewed_outputs


@dataclass(frozen=True)
class StoreAccess:
    """Access to the store, which is opened only if training needs it.

    Attributes:
        connect: Returns a context with an open client.
        pipeline_of: Returns the pipeline of the named batch, or None if it is not available.
    """

    connect: Callable[[], AbstractAsyncContextManager[Client]]
    pipeline_of: Callable[[Client, str], Awaitable[Coordinator | None]]


@dataclass
class TrainingSources:
    """The outputs of a training run, and the declarations of their step.

    Attributes:
        class_fields: The declared classes of each field. See `Shape.class_fields`.
        placeholders: The names in the step's prompt template.
        step: The step in the last batch, or None without batches.
        path: The field that holds the class in those batches, or "" for the whole output.
    """

    method: Method
    outputs: list[LabelledOutput]
    class_fields: dict[str, list[Any]] = field(default_factory=dict)
    placeholders: Sequence[str] = ()
    step: StepSpec | None = None
    path: str = ""


async def read_sources(settings: Settings, store: StoreAccess) -> TrainingSources:
    """Read the files and batches, or else the reviews of all finished runs."""
    outputs: list[LabelledOutput] = []
    for path in settings.files:
        outputs += await in_thread(read_outputs, path, settings.max_rows)
    if not settings.files and not settings.batches:
        async with store.connect() as client:
            outputs = await reviewed_outputs(client)
    outputs = of_step(outputs, settings.step)
    if not settings.batches:
        return TrainingSources(_method(settings, is_class=_has_classes(outputs)), outputs)
    async with store.connect() as client:
        names = dict.fromkeys(settings.batches)
        samples = [await BatchSample.draw(client, name, settings.max_rows) for name in names]
        steps = [await sample.step(settings.step) for sample in samples]
        plans = [await sample.plan() for sample in samples]
        class_fields = _class_fields(steps)
        path = settings.field or _only_field(steps[-1])
        method = _method(settings, is_class=path in class_fields)
        if method == "classifier":
            _check_same_step(steps, plans)
            _warn_of_changed_classes(steps, path)
        for sample, step in zip(samples, steps, strict=True):
            if method == "classifier":
                outputs += await sample.class_outputs(step.name)
            else:
                pipeline = await store.pipeline_of(client, sample.table.name)
                rows = sample if settings.trust_verifiers else sample.seen_by_humans()
                outputs += of_step(await rows.labelled_outputs(pipeline), settings.step)
    if method == "head" and settings.method is None:
        _suggest_classifier(outputs, list(class_fields), plans[-1])
    placeholders = next((step.placeholders for step in reversed(steps) if step.placeholders), ())
    return TrainingSources(method, outputs, class_fields, placeholders, steps[-1], path)


def _only_field(step: StepSpec) -> str:
    """Return the name of the field if the step returns a record of a single class, or else ""."""
    shape = Shape.decode(step.shape)
    names = list(shape.class_fields())
    return names[0] if len(names) == 1 and names == list(shape.parts) else ""


def _class_fields(steps: Sequence[StepSpec]) -> dict[str, list[Any]]:
    """Return the classes that any of the steps declares, by their field."""
    fields: dict[str, list[Any]] = {}
    for step in steps:
        for path, classes in Shape.decode(step.shape).class_fields().items():
            fields[path] = list(dict.fromkeys([*fields.get(path, ()), *classes]))
    return fields


def _check_same_step(steps: Sequence[StepSpec], plans: Sequence[Plan]) -> None:
    """Raise InvalidConfig if the batches default to different steps. A renamed step is allowed."""
    names = sorted({step.name for step in steps})
    if any(sum(plan.index_of(name) is not None for name in names) > 1 for plan in plans):
        raise InvalidConfig(
            f"--step must select one of {', '.join(names)}, because the batches differ in their "
            "audited or last step."
        )


def _warn_of_changed_classes(steps: Sequence[StepSpec], path: str) -> None:
    declared = [_class_fields([step]).get(path) for step in steps]
    changed = [
        str(class_of(value))
        for value in _class_fields(steps).get(path, ())
        if any(classes and value not in classes for classes in declared)
    ]
    if changed:
        print(
            f"Warning: only some rows could have the classes {', '.join(changed):.300}. Omit the "
            "older batches if their outputs are now wrong."
        )


def _method(settings: Settings, *, is_class: bool) -> Method:
    is_declared = is_class or settings.field or settings.inputs
    return settings.method or ("classifier" if is_declared else "head")


def _has_classes(outputs: Sequence[LabelledOutput]) -> bool:
    return are_classes([output.case.request.output for output in outputs])


def _suggest_classifier(
    outputs: Sequence[LabelledOutput], class_fields: Sequence[str], plan: Plan
) -> None:
    if class_fields:
        print(f"To train a classifier instead, pass one of {', '.join(class_fields)} as --field.")
    elif steps := [step.name for step in plan.spec.block if _class_fields([step])]:
        print(f"To train a classifier instead, pass one of {', '.join(steps)} as --step.")
    elif _has_classes(outputs):
        print("If these outputs are classes, pass --method classifier, which finds more errors.")
    elif not outputs:
        print("If the step returns a class, pass --method classifier, which needs no labels.")


def training_data(sources: TrainingSources, settings: Settings) -> ClassData | OutputData:
    """Return the data for the method, or raise InvalidConfig if they cannot train a model."""
    outputs = sources.outputs
    test = None
    if settings.test:
        test = of_step(read_outputs(settings.test, settings.max_rows), settings.step)
    if sources.method != "classifier":
        select = partial(usable, trust_verifiers=settings.trust_verifiers, method=sources.method)
        if sources.method == "spans":
            outputs = with_spans(outputs)
        return split(select(outputs), test and select(test), sources.method, force=settings.force)
    if settings.trust_verifiers:
        raise InvalidConfig(
            "--trust-verifiers requires --method head, spans or lora. A classifier learns from "
            "all outputs."
        )
    if not outputs:
        raise InvalidConfig("A classifier must have outputs to learn from, got none.")
    steps = sorted({output.case.request.step.name for output in outputs})
    if len(steps) > 1 and not settings.batches:
        raise InvalidConfig(f"--step must select one of {', '.join(steps)} for a classifier.")
    everything = assign_groups([*outputs, *(test or ())])
    path = settings.field or sources.path
    return class_data(
        everything[: len(outputs)],
        None if test is None else everything[len(outputs) :],
        choose_inputs(outputs, settings.inputs, sources.placeholders),
        path,
        sources.class_fields.get(path, []),
    )
