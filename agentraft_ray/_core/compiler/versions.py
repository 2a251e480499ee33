"""The declared version of each step, and the digest of its code.

Neither is part of the pipeline's fingerprint, which determines whether a run can resume.

Settings are declared, so that users can predict which change makes rows stale. Retries and timeouts
do not count, so that raising a limit makes no row stale. Source is read when a pipeline is wrapped,
and a pickled pipeline carries its digests, because files may be replaced while a process runs.
"""

import inspect
from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any

from agentraft_ray._core.compiler.bound_values import SCALARS, bound_values, plain_constant
from agentraft_ray._core.compiler.check_ids import judges_identity, step_check_ids
from agentraft_ray._core.compiler.first_stages import pilot_of
from agentraft_ray._core.compiler.source_digests import (
    function_digest,
    has_source,
    instructions_of,
    is_application,
    running_digests,
)
from agentraft_ray._core.compiler.step_code import PipelineCode, StepCode
from agentraft_ray._core.log.outputs import output_types
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._util.identity import digest
from agentraft_ray._values.agreement import FieldKeys
from agentraft_ray._values.content import fields_of
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.limits import RetryPolicy
from agentraft_ray.pipeline import Pipeline, Step
from agentraft_ray.pipeline._pipeline import child_pipeline
from agentraft_ray.pipeline._prompt import Prompt
from agentraft_ray.verifier._base import Verifier
from agentraft_ray.verifier.composite import as_verifier

_MAX_DEPTH = 12  # The depth to which settings are compared. It also ends cycles.


@dataclass(frozen=True, slots=True)
class StepVersion:
    """The digests that describe a step.

    Attributes:
        settings: A digest of each group of declared settings, by its name in messages.
        code: A digest of the step's module and the application's modules that it imports, or "" if
            the step runs none of the user's code.
        has_source: Whether all that code is in files, so that `code` changes with it.
        source: A digest of the settings and code that produce a sample, without key and verifiers.
        work: The `settings` that the step would have if no declared child had a verifier.
        replacement_models: The default models that judge instead of the models in the judges'
            identities. Only error bounds depend on them.
        pilot: The step's version in `pilot_of` the pipeline, if that has first stages.
        step_code: The digests that decide whether an edit makes a batch's rows stale.
    """

    settings: dict[str, str]
    code: str
    has_source: bool
    source: str = ""
    work: dict[str, str] = field(default_factory=dict)
    replacement_models: tuple[str, ...] = ()
    pilot: StepVersion | None = None
    step_code: StepCode = field(default_factory=StepCode)


def step_versions(pipeline: Pipeline, general: Verifier | None) -> dict[str, StepVersion]:
    """Return the version of each step by name. `general` is the pipeline's verifier."""
    read = cache(running_digests)
    pilot = pilot_of(pipeline)
    earlier = {} if pilot is None else step_versions(pilot, general)
    code = PipelineCode(pipeline, general)
    return {
        step.name: replace(
            _version(step, output, general, read),
            pilot=earlier.get(step.name),
            step_code=code.of_step(step.name),
        )
        for step, output in zip(pipeline.block, output_types(pipeline), strict=True)
    }


def child_versions(pipeline: Pipeline) -> dict[str, tuple[str, str]]:
    """Return two digests for each step of a child run.

    The first covers the step's declarations, its judges and its own functions. The second covers
    its checks and its `StepVersion.code`, which changes with any edit of their modules.
    """
    read = cache(running_digests)
    versions = {}
    for index, step in enumerate(pipeline.block):
        work = _Survey([step.fn], has_verifiers=False)
        declared = work.declaration(pipeline, index)
        judges = judges_identity(as_verifier(step.verifier)) if step.verifier else ""
        own = short_digest(declared, judges, work.names, [*map(_body_of, work.code)])
        whole = _Survey([step.fn])
        with_checks = whole.declaration(pipeline, index)
        versions[step.name] = own, short_digest(with_checks, whole.code_digest(read))
    return versions


def runs_code(step: Step) -> bool:
    """Return True if the user's code produces a step's output or its prompt."""
    return not isinstance(step.fn, Prompt) or step.fn.function is not None


def _body_of(item: object) -> object:
    """Return the instructions of a function, and the strings bound to it, such as a model name."""
    if not inspect.isfunction(item):
        return None
    texts = [parameter for parameter in _parameters_of(item) if isinstance(parameter, str)]
    return instructions_of(item.__code__), texts


def code_digests(pipeline: Pipeline, general: Verifier, *others: object) -> dict[str, str]:
    """Return the digests of the code of all steps and of `others`, by module or function."""
    survey = _Survey(step.fn for step in pipeline.block)
    for step, output in zip(pipeline.block, output_types(pipeline), strict=True):
        survey.settings(step, output, general)
    survey.describe(others)
    return survey.digests(running_digests)


def bound_digests(
    pipeline: Pipeline,
    plan: Plan,
    name: str,
    versions: Mapping[str, StepVersion],
    retry: RetryPolicy,
) -> dict[str, str]:
    """Return a digest of each part of a step and its ancestors on which its error bound depends."""
    position = [step.name for step in pipeline.block].index(name)
    digests = _own_digests(pipeline.block[position], versions[name], plan.checks(position), retry)
    for at in sorted(plan.ancestors(position), key=plan.name):
        step = pipeline.block[at]
        parts = _own_digests(step, versions[step.name], plan.checks(at), retry)
        if code := parts.pop("code"):
            digests["code"] = short_digest(digests["code"], code)
        policy = (
            step._bound and (step._bound.stages, step._bound.threshold),
            bool(step.needs_approval),
        )
        digests[f"step {step.name!r}"] = short_digest(
            parts, policy, [*map(plan.name, plan.parents(at))]
        )
        digests["rollback_on_failure"] = short_digest(plan.policies.rollback_on_failure)
    return digests


def _child_limits(step: Step, retry: RetryPolicy) -> list[str]:
    return sorted(
        short_digest(
            inner.name,
            retry.max_retries,
            inner.max_retries,
            inner.max_errors,
            inner.timeout_s,
            _child_limits(inner, retry),
        )
        for child in step.children
        for inner in child_pipeline(child).block
    )


def _own_digests(
    step: Step, version: StepVersion, checks: tuple[str, ...], retry: RetryPolicy
) -> dict[str, str]:
    vote = step.vote
    retries = retry.max_retries if step.max_retries is None else step.max_retries
    attempts = retries, step.max_errors, vote and vote.max_samples
    digests = version.settings | {
        "goal or version": short_digest(step.goal, step.version),
        "models": short_digest(vote.voters, vote.margin) if vote else "",
        "retries": short_digest(attempts) if step._has_retries else "",
        "verifier": short_digest(checks, step.criticality.value),
        "timeout": short_digest(step.timeout_s),
        "limits of children": short_digest(_child_limits(step, retry)) if step.children else "",
        "code": "" if step.version else version.code,
    }
    if version.replacement_models:
        digests["the judge's default model"] = short_digest(version.replacement_models)
    return digests


def changed_parts(measured: Mapping[str, str], present: Mapping[str, str]) -> str:
    """Return the names of the parts that differ between two results of `bound_digests`, or ""."""
    return ", ".join(
        name for name in {**present, **measured} if present.get(name, "") != measured.get(name, "")
    )


def short_digest(*parts: object) -> str:
    """Return a digest of plain values."""
    return digest(ascii(parts).encode()).hex()[:12]


_Reader = Callable[[frozenset[str], frozenset[str]], dict[str, str]]


def _version(
    step: Step, output: OutputType, general: Verifier | None, read: _Reader
) -> StepVersion:
    survey = _Survey([step.fn])
    settings = survey.settings(step, output, general)
    own = _Survey([step.fn])
    children = sorted(own.child(child_pipeline(child)) for child in step.children if step.vote)
    prompt = own.function(step.fn), step.goal, step.version, *children, *_voter_weights(step)
    return StepVersion(
        settings,
        survey.code_digest(read),
        all(map(has_source, survey.modules)),
        short_digest(prompt, settings["output type"], own.code_digest(read)) if step.vote else "",
        _Survey([step.fn], has_verifiers=False).settings(step, output, general)
        if step.children
        else settings,
        tuple(sorted(survey.replacement_models)),
    )


def _voter_weights(step: Step) -> list[tuple[str, str]]:
    """Return the name and version of each voter that is self-hosted or may abstain."""
    if step._prompt is None or step.vote is None:
        return []
    engines = step._prompt.engines(name for stage in step.vote.voters for name in stage)
    versions = {name: engine.version for name, engine in engines.items()}
    versions |= {name: stage.version for name, stage in step._first_stages.items()}
    return sorted(versions.items())


class _Survey:
    """A reader of declared settings, which also collects the user's code among them.

    Attributes:
        code: The user's functions, classes and callable objects.
        names: Their names, and the plain arguments that are bound to a step's function.
        replacement_models: The value for `StepVersion.replacement_models`.
    """

    def __init__(self, functions: Iterable[object], *, has_verifiers: bool = True) -> None:
        self._has_verifiers = has_verifiers
        layers = [layer for function in functions for layer in _layers(function)]
        self._homes = {_module_of(layer) for layer in layers}
        self._packages = frozenset(name.partition(".")[0] for name in self._homes)
        self.code: list[object] = []
        self.names: list[object] = []
        self.replacement_models: set[str] = set()

    @property
    def modules(self) -> frozenset[str]:
        """The modules that define the steps and `code`. The set is empty if `code` is empty."""
        names = {*self._homes, *map(_module_of, self.code)} if self.code else ()
        return frozenset(name for name in names if is_application(name, self._packages))

    def digests(self, read: _Reader) -> dict[str, str]:
        """Return the digests of the modules, and of the functions that have no module file."""
        return read(self.modules, self._packages) | {
            f"{_module_of(item)}.{_name_of(item)}": function_digest(item)
            for item in self.code
            if not has_source(_module_of(item))
        }

    def code_digest(self, read: _Reader) -> str:
        """Return one digest of `code`, or "" if there is none."""
        # The names of modules are omitted, because a script has another name when it is imported.
        code = sorted(set(self.digests(read).values())), self.names
        return short_digest(code) if self.code else ""

    def settings(self, step: Step, output: OutputType, general: Verifier | None) -> dict[str, str]:
        """Return the settings of a step that the fingerprint omits, except for its limits."""
        declared = self.function(step.fn)
        if self._has_verifiers:
            self._verifier([general, step.verifier], _MAX_DEPTH)
            for code in output.validating_code:
                self._note(code)
        settings = {
            "prompt or model settings": short_digest(declared, *_voter_weights(step)),
            "output type": short_digest(output.schema, output.field_names, step.may_be_empty),
            "key": short_digest(self.describe(step.vote and step.vote.key)),
            "approval": short_digest(
                callable(step.needs_approval) and self.describe(step.needs_approval)
            ),
        }
        if children := [self.child(child_pipeline(child)) for child in step.children]:
            settings["children"] = short_digest(sorted(children))
        return settings

    def child(self, pipeline: Pipeline) -> str:
        """Note the code of a declared child, and return a digest of its settings."""
        homes = {_module_of(layer) for step in pipeline.block for layer in _layers(step.fn)}
        self._packages |= {name.partition(".")[0] for name in homes}
        steps = [self.declaration(pipeline, index) for index in range(len(pipeline.block))]
        return short_digest(pipeline.name, steps)

    def declaration(self, pipeline: Pipeline, index: int) -> str:
        """Return a digest of all that a child's step declares, except for its limits."""
        step = pipeline.block[index]
        output = output_types(pipeline)[index]
        return short_digest(
            self.settings(step, output, None),
            (step.name, [*map(pipeline.step_name, pipeline.parents(index))], pipeline.repeats),
            (step.goal, step.version, step.criticality.value),
            (bool(step.needs_approval), step.approve_before, step._bound and step._bound.threshold),
            step.vote and (step.vote.stages, step.vote.margin, step.vote.max_samples),
            step_check_ids(step, output) if self._has_verifiers else None,
        )

    def describe(self, value: Any, depth: int = _MAX_DEPTH) -> object:
        """Return a setting as plain data. A function is described by its name and parameters."""
        constant = plain_constant(value)
        if value is None or constant is not None:
            return constant
        inner = partial(self.describe, depth=depth - 1)
        if not depth:
            return None
        if isinstance(value, partial):
            return inner((value.func, value.args, value.keywords))
        if callable(value) and not isinstance(value, FieldKeys):
            self._note(value)
            is_own = is_application(_module_of(value), self._packages)
            return _name_of(value), inner(_parameters_of(value)) if is_own else None
        if (fields := fields_of(value)) is not None:
            names = sorted(
                (name for name in fields if fields[name] is not None or isinstance(value, Mapping)),
                key=str,
            )
            return [(str(name), inner(fields[name])) for name in names]
        if isinstance(value, list | tuple | Set):
            return [*map(inner, sorted(value, key=str) if isinstance(value, Set) else value)]
        return _name_of(value)

    def function(self, function: object) -> object:
        """Note a step's function, and return the settings that `llm` or an adapter declares."""
        layers = _layers(function)
        if isinstance(innermost := layers[-1], Prompt):  # It contains none of the user's code.
            settings = innermost.settings
            layers = layers[:-1]
        else:
            settings = getattr(innermost, "__dict__", {}).get("declared_settings", dict)()
        for layer in layers:
            if isinstance(layer, partial):
                bound = (*layer.args, *layer.keywords.values())
                self.names += [item for item in bound if isinstance(item, SCALARS)]
            else:
                self.code.append(layer)
                self.names.append(_name_of(layer))
        # An option that is not set must not change the version.
        return self.describe({name: value for name, value in settings.items() if value is not None})

    def _verifier(self, value: object, depth: int) -> None:
        """Note the user's verifiers, and the functions in built-in ones."""
        if isinstance(value, Verifier) and depth:
            self._note(type(value))
            if model := value._get_replacement_model():
                self.replacement_models.add(model)
            self._verifier(list(getattr(value, "__dict__", {}).values()), depth)
        elif isinstance(value, list | tuple) and depth:
            for item in value:
                self._verifier(item, depth - 1)
        elif callable(value) and not isinstance(value, type):
            self._note(_layers(value)[-1])

    def _note(self, item: object) -> None:
        if is_application(_module_of(item), self._packages):
            self.code.append(item)
            self.names.append(_name_of(item))


def _layers(function: Any) -> list[object]:
    """Return a callable, followed by the callables that it wraps."""
    if isinstance(function, partial | Step):
        return [function, *_layers(function.fn if isinstance(function, Step) else function.func)]
    marks = getattr(function, "__dict__", {})
    inner = marks.get("recorded_function") or marks.get("__wrapped__")
    return [function, *([] if inner is None else _layers(inner))]


def _parameters_of(function: object) -> list[object]:
    """Return the immutable values that a closure or a callable object was created with.

    Mutable values are omitted, because they may be caches. So are private attributes.
    """
    if isinstance(function, type):
        return []
    if isinstance(function, Prompt):
        return [function.settings, function.models]
    values = [*bound_values(function).values()]
    fields = getattr(getattr(function, "__self__", function), "__dict__", {})
    values += [value for name, value in fields.items() if not name.startswith("_")]
    return [
        value
        for value in values
        if isinstance(value, tuple | frozenset) or plain_constant(value) is not None
    ]


def _module_of(item: object) -> str:
    return str(getattr(item, "__module__", None) or "")


def _name_of(item: object) -> str:
    name = getattr(item, "__qualname__", None)
    return name if isinstance(name, str) else type(item).__qualname__
