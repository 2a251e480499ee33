"""Compiled pipelines: everything a process needs to host runs, except a store and a clock."""

import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import islice
from typing import Any, Literal, Protocol, cast

from agentraft_ray import _patches
from agentraft_ray._core.compiler.check_ids import (
    TYPE_CHECK,
    check_distinct,
    check_ids,
    check_names,
    count_judges,
    judges_identity,
    node_check_ids,
    step_check_ids,
)
from agentraft_ray._core.compiler.command_requirements import CommandRequirements
from agentraft_ray._core.compiler.first_stages import check_independent, pilot_of
from agentraft_ray._core.compiler.interceptor import current_interceptor
from agentraft_ray._core.compiler.served_voters import ServedVoters
from agentraft_ray._core.compiler.versions import (
    StepVersion,
    bound_digests,
    changed_parts,
    short_digest,
    step_versions,
)
from agentraft_ray._core.log.commands import budget_spec
from agentraft_ray._core.log.outputs import output_types
from agentraft_ray._core.log.sanitize import checked_verdict, type_mismatch_verdict
from agentraft_ray._core.protocol.data.messages import (
    AcquirePermit,
    PermitDenied,
    PermitGranted,
    RunStep,
    Verify,
)
from agentraft_ray._core.protocol.data.plan import (
    Plan,
    PlanSpec,
    Policies,
    StepSpec,
    fingerprint_of,
    plan_of,
)
from agentraft_ray._core.protocol.data.values import OwnerCode
from agentraft_ray._providers.limited_calls import LimitScope, current_limits
from agentraft_ray._providers.permits import Permits
from agentraft_ray._serving.settings import EngineSettings
from agentraft_ray._util.blocking import is_async
from agentraft_ray._util.identity import CHILD_RUN_ID, digest_of_parts
from agentraft_ray._util.parameters import AmbiguousDefault
from agentraft_ray._util.version_ids import extension_of
from agentraft_ray._values.agreement import FieldKeys
from agentraft_ray._values.annotations import is_typed_dict
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.breaker import CircuitBreaker
from agentraft_ray.breaker._effect_health import EffectHealth
from agentraft_ray.breaker._scoped import BreakerPolicy, step_policy
from agentraft_ray.errors import InvalidConfig, InvalidPipeline, NonRetryableError, OutputMismatch
from agentraft_ray.limits import (
    Budget,
    Limits,
    OnBreakerOpen,
    OnUndecided,
    Price,
    RateLimit,
    RetryPolicy,
)
from agentraft_ray.pipeline import Criticality, Pipeline, Step, StepContext, Task
from agentraft_ray.pipeline._pipeline import child_pipeline, reads_goal
from agentraft_ray.pipeline._prompt import Prompt
from agentraft_ray.pipeline._visit import STATE
from agentraft_ray.taxonomy import VerificationResult
from agentraft_ray.telemetry._metrics import counter_of
from agentraft_ray.verifier._base import Verifier, VerifyInput
from agentraft_ray.verifier._checks import checks_in
from agentraft_ray.verifier._combined import may_call_model, verdict_timeout_s
from agentraft_ray.verifier.callable import CallableVerifier
from agentraft_ray.verifier.composite import StepVerifier, as_verifier, without

# A larger output is stored as a blob, and its record holds the digest.
_MAX_INLINE_BYTES = 64 * 1024
# If a verifier is unavailable for less than this, the step waits without writing a record.
_VERIFIER_HOLD_S = 5.0
_MAX_INPUT_SETS = 1_000
_NO_VERDICT = VerificationResult.fault("no verdict has been given yet")
_EARLIER_VERDICTS = CallableVerifier(lambda _: True, "earlier verdicts")
_warned: set[str] = set()


@dataclass(frozen=True)
class RunSettings:
    """The settings of `wrap` that are plain data and shared between processes. See `wrap`."""

    retry: RetryPolicy = field(default_factory=RetryPolicy)
    failure_threshold: int | None = None
    cooldown_seconds: float = 30.0
    rollback_on_failure: bool = True
    on_breaker_open: OnBreakerOpen = "park"
    budget: Budget | None = None
    require_model: bool = False
    limits: Limits = field(default_factory=Limits)
    keep_rejected: bool = False
    on_undecided: OnUndecided | None = None  # None uses the pipeline's setting.
    outage_timeout_s: float = 900.0
    prices: dict[str, Price] = field(default_factory=dict)
    rate_limits: dict[str, RateLimit] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class StepFunction:
    """A step's function and the information needed to run it.

    Attributes:
        is_async: Whether the function runs on the event loop.
        key: The `Vote.key` of the step, if it has one.
        model: The `Step._only_model`, or None.
        served: The models that have answered its voters.
    """

    fn: Callable[[StepContext], Any]
    output_type: OutputType
    is_async: bool
    key: Callable[[Any, Any], object] | None
    model: str | None = None
    served: ServedVoters = field(default_factory=ServedVoters, compare=False)


@dataclass(frozen=True)
class CompiledPipeline:
    """A pipeline combined with its verifier and policies.

    Attributes:
        versions: The version of each step by name, as of compilation.
        plain: The `CircuitBreaker` that the user passed, if any.
        definition: The bytes that the pipeline was loaded from, or b"" if it was built locally.
        only_commits: Whether this process lacks the program's set-up, and must therefore run no
            step and call no model.
    """

    pipeline: Pipeline
    plan: Plan
    verifier: Verifier
    limits: Limits
    policy: BreakerPolicy
    versions: Mapping[str, StepVersion] = field(repr=False)
    plain: CircuitBreaker | None = None
    definition: bytes = field(default=b"", repr=False)
    prices: dict[str, Price] = field(default_factory=dict, repr=False)
    rate_limits: dict[str, RateLimit] = field(default_factory=dict, repr=False)
    # The settings that the pipeline was compiled from.
    settings: RunSettings = field(default_factory=RunSettings, repr=False, compare=False)
    only_commits: bool = False

    def may_verify(self, step: int) -> bool:
        """Return True if this process may call the verifier of a step."""
        return not (self.only_commits and may_call_model(self.verifier_of(step)))

    def compile_child(self, child: Pipeline) -> CompiledPipeline:
        """Compile the pipeline of a child run. The trials of an evaluation share each node's."""
        if (known := self._compiled_nodes.get(child)) is None:
            known = compile_pipeline(child, self.verifier, self.child_settings(child))
            if child.block[0]._is_node:  # Other pipelines may be built anew for each run.
                self._compiled_nodes[child] = known
        return known

    @cached_property
    def _compiled_nodes(self) -> dict[Pipeline, CompiledPipeline]:
        return {}

    def child_settings(self, child: Pipeline) -> RunSettings:
        """Return the settings that a child run inherits. A checked node has those of a step."""
        if child.block[0]._is_node:
            # The parent shares out its budget, and decides whether it waits for a human.
            return replace(self.settings, budget=None, on_undecided=None)
        return RunSettings(
            require_model=self.settings.require_model,
            limits=self.limits,
            outage_timeout_s=self.settings.outage_timeout_s,
            prices=self.prices,
            rate_limits=self.rate_limits,
        )

    def limit_scope(self, permits: Permits, *, is_batch: bool) -> LimitScope | None:
        """Return the rate limits and limiter for a run's steps and verifiers, or None."""
        _patches.install()  # Limits on requests are counted in the HTTP clients.
        if current_interceptor.get() is not None and (job := current_limits.get()) is not None:
            # An evaluation trial that runs on a worker shares the cluster's rate limits.
            return LimitScope(self.rate_limits, job.permits, job.is_batch)
        return (
            LimitScope(self.rate_limits, permits, is_batch)
            if is_batch or self.rate_limits
            else None
        )

    @cached_property
    def functions(self) -> tuple[StepFunction, ...]:
        """The function of each declared step.

        A pipeline may repeat its declared steps, so step `n` uses ``functions[n % plan.width]``.
        """
        pairs = zip(self.pipeline.block, self.output_types, strict=True)
        return tuple(
            StepFunction(
                cast("Callable[[StepContext], Any]", step.fn),
                output,
                is_async(step.fn),
                step.vote.key if step.vote else None,
                step._only_model or None,
            )
            for step, output in pairs
        )

    @cached_property
    def _pilot(self) -> CompiledPipeline | None:
        """The pipeline without its first stages, or None if it has none."""
        versions = {name: version.pilot for name, version in self.versions.items() if version.pilot}
        if not versions or (pipeline := pilot_of(self.pipeline)) is None:
            return None
        plan = plan_of_pipeline(pipeline, self.verifier, self.settings)
        return replace(self, pipeline=pipeline, plan=plan, versions=versions)

    @cached_property
    def code_marks(self) -> dict[str, str]:
        """The `StepCode.mark` of each declared step, by name."""
        return {name: version.step_code.mark for name, version in self.versions.items()}

    @cached_property
    def step_settings(self) -> dict[str, str]:
        """A digest of each step's declared settings that the fingerprint omits."""
        own = {
            step.name: short_digest(self.versions[step.name].settings, step._stages)
            for step in self.pipeline.block
        }
        return own if self._pilot is None else _extend_digests(self._pilot.step_settings, own)

    @cached_property
    def work_settings(self) -> dict[str, str]:
        """The values that `step_settings` would have if no declared child had a verifier."""
        own = {
            step.name: short_digest(self.versions[step.name].work, step._stages)
            for step in self.pipeline.block
        }
        return own if self._pilot is None else _extend_digests(self._pilot.work_settings, own)

    @cached_property
    def version(self) -> str:
        """A digest of all declarations except the checks, a dot, and a digest of the checks.

        With first stages, the first part extends that of the pipeline without them; see `covers`.
        """
        judges = [*_judges_of_children(self.pipeline)]
        work = short_digest(self.plan.fingerprint, self.work_settings, judges)
        if self._pilot is not None:
            pilot_work, _, checks = self._pilot.version.partition(".")
            return f"{extension_of(pilot_work, work)}.{checks}"
        return f"{work}.{short_digest(self.plan.definition_id, self.step_settings)}"

    @cached_property
    def code(self) -> str:
        """A digest of the code of all steps."""
        return short_digest(*(version.code for version in self.versions.values()))

    def bound_digests(self, step: Step) -> dict[str, str]:
        """Return a digest of each part of the pipeline on which a step's error bound depends."""
        return bound_digests(
            self.pipeline, self.plan, step.name, self.versions, self.settings.retry
        )

    @cached_property
    def verifiers(self) -> tuple[Verifier, ...]:
        """The verifier of each declared step, combined with the pipeline's verifier."""
        return tuple(_verifier_of(step, self.verifier) for step in self.pipeline.block)

    def uses_waves(self, command: RunStep | Verify) -> bool:
        """Return True for a batch's `llm` step and its verdict, and for the verdict of a model."""
        is_prompt, is_judged = self._model_uses[command.step % self.plan.width]
        return command.is_batch and (is_prompt or (is_judged and type(command) is Verify))

    @property
    def wave_steps(self) -> tuple[str, ...]:
        """The names of the steps whose requests, or whose verdicts, form waves in a batch."""
        uses = zip(self.pipeline.block, self._model_uses, strict=True)
        return tuple(step.name for step, kinds in uses if any(kinds))

    @cached_property
    def _model_uses(self) -> tuple[tuple[bool, bool], ...]:
        return tuple(
            (isinstance(step.fn, Prompt), verifier.uses_model(step.criticality))
            for step, verifier in zip(self.pipeline.block, self.verifiers, strict=True)
        )

    def verifier_of(self, step: int) -> Verifier:
        """Return the verifier of the step at this position in the pipeline."""
        return self.verifiers[step % len(self.verifiers)]

    def new_verifier_of(self, step: int, standing: Iterable[str]) -> Verifier:
        """Return the verifier of a stored output, without the members in `Verify.standing`."""
        omitted = frozenset(standing)
        declared = self.pipeline.block[step % self.plan.width]
        ids = self.plan.step(step).checks
        general = without(self.verifier, self.plan.policies.checks, omitted) or _EARLIER_VERDICTS
        general = _general_for(declared, general)
        own: list[Verifier] = []
        if declared.verifier and (rest := without(as_verifier(declared.verifier), ids, omitted)):
            own.append(rest)
        if any(key.startswith(TYPE_CHECK) for key in ids if key not in omitted):
            fits = partial(_fits_type, self.output_types[step % self.plan.width])
            own.append(CallableVerifier(fits, "declared type", blocking=True))
        return StepVerifier(general, as_verifier(own)) if own else general

    @cached_property
    def _valid_inputs(self) -> set[frozenset[str]]:
        """The sets of input names that `check_parameters` has accepted."""
        return set()

    def check_parameters(self, task: Task, *, has_started: bool = False) -> None:
        """Raise NonRetryableError if any step's template or check names a value that is missing.

        A run that `has_started` does not fail for an ambiguous default. It waits at that check.
        """
        if (inputs := frozenset(task.inputs)) in self._valid_inputs:
            return
        plan = self.plan
        block = self.pipeline.block
        types = [step._prompt.output if step._prompt else None for step in block]
        for position, verifier in enumerate(self.verifiers):
            checks: list[Callable[..., None]] = [check.check_names for check in checks_in(verifier)]
            if prompt := block[position]._prompt:
                checks.append(prompt.check_names)
            earlier = sorted(plan.ancestors(position)) if checks else ()
            steps = {plan.name(index): types[index] for index in earlier}
            try:
                for check in checks:
                    check(steps, task.inputs)
                _check_node_parameters(block[position], task)
            except (InvalidConfig, NonRetryableError) as error:
                if has_started and isinstance(error, AmbiguousDefault):
                    return
                raise NonRetryableError(f"step {plan.name(position)!r}: {error}") from None
        if len(self._valid_inputs) < _MAX_INPUT_SETS:
            self._valid_inputs.add(inputs)

    @cached_property
    def command_requirements(self) -> CommandRequirements:
        """The programs and the sandbox that the pipeline's commands need on this node."""
        return CommandRequirements(self.pipeline, self.verifier)

    @property
    def needs_goal(self) -> bool:
        """True if a step, a check or a model-based verifier requires the task's goal."""
        steps = self.pipeline.block
        is_stated = any(step._is_prompt or step.children for step in steps)
        return reads_goal(self.pipeline) or any(
            not (is_stated or step.goal) and verifier._may_read_goal(step.criticality)
            for step, verifier in zip(steps, self.verifiers, strict=True)
        )

    @property
    def has_only_templates(self) -> bool:
        """True if every step is an undecorated `llm` template, and therefore has no effects."""
        return all(
            step._prompt is not None and step._prompt.function is None and step._prompt is step.fn
            for step in self.pipeline.block
        )

    @property
    def own_verifiers(self) -> tuple[Verifier, ...]:
        """The verifiers that are set on individual steps."""
        return tuple(
            as_verifier(step.verifier) for step in self.pipeline.block if step.verifier is not None
        )

    @property
    def engines(self) -> tuple[EngineSettings, ...]:
        """The self-hosted models that the pipeline and its declared children name."""
        return tuple(dict.fromkeys([*self.verifier.engines(), *_engines_of(self.pipeline)]))

    @cached_property
    def identity(self) -> bytes:
        """The id by which processes refer to this pipeline.

        Unlike the plan's fingerprint, this id covers the pipeline's whole definition.
        """
        return (
            digest_of_parts(self.plan.fingerprint, self.definition)
            if self.definition
            else self.plan.definition_id
        )

    @cached_property
    def output_types(self) -> list[OutputType]:
        """The output type of each step that the pipeline declares."""
        return output_types(self.pipeline)


def _extend_digests(pilot: Mapping[str, str], own: Mapping[str, str]) -> dict[str, str]:
    return {name: extension_of(pilot[name], digest) for name, digest in own.items()}


def _fits_type(declared: OutputType, request: VerifyInput) -> VerificationResult | bool:
    """Run the validators of a step's type, which reading a stored output omits."""
    try:
        declared.assign(request.output, "the output", is_json=False)
    except OutputMismatch as error:
        return type_mismatch_verdict(error)
    return True


def _judges_of_children(pipeline: Pipeline) -> Iterator[str]:
    for child in (child_pipeline(child) for step in pipeline.block for child in step.children):
        yield from map(_own_identity, child.block)
        yield from _judges_of_children(child)


def _engines_of(pipeline: Pipeline) -> Iterator[EngineSettings]:
    for step in pipeline.block:
        if prompt := step._prompt:
            voters = [name for stage in step._stages for name in stage]
            yield from prompt.engines(voters or prompt.models).values()
        if step.verifier is not None:
            yield from as_verifier(step.verifier).engines()
        for child in step.children:
            yield from _engines_of(child_pipeline(child))


def compile_pipeline(
    pipeline: Pipeline,
    verifier: Verifier,
    settings: RunSettings,
    plain: CircuitBreaker | None = None,
    versions: Mapping[str, StepVersion] | None = None,
) -> CompiledPipeline:
    """Combine a pipeline with its verifier and settings.

    `versions` comes from the process that has the source code, if that is another process.

    Raises:
        InvalidConfig: A setting or verifier is invalid.
        InvalidPipeline: The pipeline cannot be stored in a log.
    """
    verifiers = {step.name: _verifier_of(step, verifier) for step in pipeline.block}
    high = {
        step.name: verifiers[step.name]
        for step in pipeline.block
        if step.criticality is Criticality.HIGH
    }
    _check_models(high, settings.require_model)
    _check_outputs(pipeline)
    _check_field_keys(pipeline)
    check_independent(pipeline, verifier)
    # Read the source now, because its files may be replaced while this process runs.
    versions = versions or step_versions(pipeline, verifier)
    policy = step_policy(settings.failure_threshold, settings.cooldown_seconds)
    plan = plan_of_pipeline(pipeline, verifier, settings)
    compiled = CompiledPipeline(
        pipeline,
        plan,
        verifier,
        settings.limits,
        policy,
        versions,
        plain,
        prices=settings.prices,
        rate_limits=settings.rate_limits,
        settings=settings,
    )
    _check_bounds(compiled)
    return compiled


def _check_bounds(compiled: CompiledPipeline) -> None:
    for step in compiled.pipeline.block:
        if step._bound is None:
            continue
        present = compiled.bound_digests(step)
        if changed := changed_parts(step._bound.digests, present):
            advice = " The code of a step that had a version= when it was measured may change."
            raise InvalidConfig(
                f"The error bound of step {step.name!r} is void, because these parts have changed: "
                f"{changed}. Undo the change, or remove calibration= and certify the step again."
                + (advice if changed == "code" else "")
            )


def _verifier_of(step: Step, general: Verifier) -> Verifier:
    verifier = _combine_verifiers(step, general)
    bound = step.vote.bound if step.vote else None
    if bound is None or bound.threshold is None:
        return verifier
    from agentraft_ray.verifier.calibration._verifier import ScoreLimit  # noqa: PLC0415 - slow import

    return ScoreLimit(verifier, bound.threshold, bound.version)


def _own_identity(step: Step) -> str:
    """Return the identity of the judges that a step adds to the pipeline's verifier, or ""."""
    own = judges_identity(as_verifier(step.verifier)) if step.verifier else ""
    bound = step._bound
    return own if bound is None or bound.threshold is None else f"{own}(score<={bound.threshold})"


def _approval_of(step: Step) -> bool | Literal["by_output"]:
    if callable(step.needs_approval) or (step.calibration and not step.needs_approval):
        return "by_output"
    return bool(step.needs_approval)


def _check_node_parameters(step: Step, task: Task) -> None:
    """Raise InvalidConfig if the check of a checked node names a value that it will not receive."""
    for key, node in step._nodes.items():
        verifier = node.block[0].verifier
        for check in checks_in(as_verifier(verifier)) if verifier else ():
            try:
                check.check_names({}, {**task.inputs, STATE: None})
            except InvalidConfig as error:
                raise type(error)(f"node {key!r}: {error}") from None


def _general_for(step: Step, general: Verifier) -> Verifier:
    from agentraft_ray.verifier.tiered import ImplicitVerifier, TieredVerifier  # noqa: PLC0415 - slow import

    if isinstance(general, ImplicitVerifier) and not general.judges(step):
        return TieredVerifier(l1=general.l1)
    return general


def _combine_verifiers(step: Step, general: Verifier) -> Verifier:
    general = _general_for(step, general)
    if step.verifier is None:
        return general
    return StepVerifier(general, as_verifier(step.verifier, f"step {step.name!r}: verifier"))


def plan_of_pipeline(pipeline: Pipeline, verifier: Verifier, settings: RunSettings) -> Plan:
    """Validate the settings and return the protocol's `Plan` for a pipeline."""
    retry = settings.retry
    budget = settings.budget
    limits = settings.limits
    if settings.on_breaker_open not in {"park", "fail"}:
        raise InvalidConfig(
            f"on_breaker_open must be 'park' or 'fail', got {settings.on_breaker_open!r}."
        )
    if not 0 <= settings.outage_timeout_s < float("inf"):
        raise InvalidConfig(
            "outage_timeout_s must be a finite, non-negative number of seconds, got "
            f"{settings.outage_timeout_s!r}."
        )
    on_undecided = settings.on_undecided or pipeline.on_undecided
    if on_undecided not in {"ask", "fail"}:
        raise InvalidConfig(f"on_undecided must be 'ask' or 'fail', got {on_undecided!r}.")
    general_checks = check_ids(verifier)
    steps = []
    for position, (step, output) in enumerate(
        zip(pipeline.block, output_types(pipeline), strict=True)
    ):
        if pipeline.repeats == 1:
            parents = pipeline.parents(position)
        elif position:
            parents = (position - 1,)
        else:
            parents = ()
        stages = step._stages
        retries = retry.max_retries if step.max_retries is None else step.max_retries
        if step._has_retries:  # The model after the first stages keeps the retries of its pilot.
            stages += stages[-1:] * retries
        steps.append(
            StepSpec(
                step.name,
                parents,
                step.goal or "",
                step.criticality.value,
                len(stages) - 1 if stages else retries,
                retries if stages and step.max_errors is None else step.max_errors,
                step.timeout_s,
                _approval_of(step),
                step.approve_before,
                (step.vote.margin or 0) if step.vote else 0,
                step.vote.max_samples if step.vote and not stages else 0,
                step.version,
                output.schema,
                step.may_be_empty or step._is_typed or step._may_have_no_result,
                stages,
                output.keys_digest,
                is_typed=step._is_typed,
                is_certified=step._bound is not None,
                shape=output.shape.encode(),
                prompts=step._prompt_texts,
                placeholders=step._prompt.placeholders
                if step._prompt and step._prompt.template
                else (),
                checks=step_check_ids(step, output),
                check_names=check_names(step, verifier),
                node_checks=node_check_ids(step),
                model=step._only_model,
                prompt_id=step._prompt.id if step._prompt else "",
                judges=count_judges(step, _general_for(step, verifier)),
            )
        )
        check_distinct(step, verifier, (*general_checks, *steps[-1].checks))
    own = tuple(map(_own_identity, pipeline.block))
    step_verifiers = [as_verifier(step.verifier) for step in pipeline.block if step.verifier]
    policies = Policies(
        judges_identity(verifier),
        retry.base_delay,
        retry.max_delay,
        settings.rollback_on_failure,
        limits.max_rollbacks,
        settings.on_breaker_open,
        breaker=True,
        budget=None if budget is None else budget_spec(budget),
        max_worker_losses=limits._max_worker_losses,
        max_claims=limits._max_claims,
        max_verifier_faults=limits._max_verifier_faults,
        verifier_retry_delay_s=limits._verifier_retry_delay_s,
        verifier_timeout_s=verdict_timeout_s(limits.verifier_timeout_s, verifier, *step_verifiers),
        max_inline_bytes=_MAX_INLINE_BYTES,
        host_times_steps=True,
        verifier_hold_s=_VERIFIER_HOLD_S,
        keep_rejected=settings.keep_rejected,
        step_verifiers=own if any(own) else (),
        on_undecided=on_undecided,
        outage_timeout_s=settings.outage_timeout_s,
        checks=general_checks,
    )
    try:
        spec = PlanSpec(pipeline.name, tuple(steps), pipeline.repeats, policies)
        fingerprint_of(spec)  # Encode the plan now, so that the caller gets any encoding error.
        return plan_of(spec)
    except UnicodeEncodeError as error:
        raise InvalidPipeline(
            f"pipeline {pipeline.name!r}: names, goals and versions must be valid Unicode, got a "
            f"lone surrogate: {error}"
        ) from None


def _check_outputs(pipeline: Pipeline) -> None:
    """Warn about declared output types that cannot be stored and passed to later steps."""
    for output in output_types(pipeline):
        problem = f"step {output.step!r}: {output.unkept}"
        if output.unkept and problem not in _warned:
            _warned.add(problem)
            warnings.warn(
                f"{problem}. Return plain data, a dataclass or a pydantic model "
                "(see docs/reference/values.md).",
                stacklevel=4,
            )


def _check_field_keys(pipeline: Pipeline) -> None:
    """Reject a misspelled field of a declared dict. A class is checked with each sample."""
    for step, output in zip(pipeline.block, output_types(pipeline), strict=True):
        key = step.vote and step.vote.key
        if isinstance(key, FieldKeys) and all(map(is_typed_dict, output.classes)):
            for name, known in key.find_unknown(output.shape):
                raise InvalidPipeline(
                    f"step {step.name!r}: the names in keys.fields must be among "
                    f"{', '.join(known)}, got {name!r}."
                )


def _check_models(high: Mapping[str, Verifier], require_model: bool) -> None:
    unseen = [name for name, verifier in high.items() if not verifier.uses_model(Criticality.HIGH)]
    if not unseen:
        return
    problem = (
        f"HIGH steps ({_first_names(unseen)}) are verified only by rules, because no model "
        "verifier is configured"
    )
    if require_model:
        raise InvalidConfig(
            f"{problem}. Pass verifier=TieredVerifier(l2=...), or set AGENTRAFT_VERIFIER_PROVIDER "
            "and that provider's API key."
        )
    if "high" not in _warned:
        _warned.add("high")
        warnings.warn(f"{problem}. Their certificates record this.", stacklevel=4)


def _first_names(names: Iterable[str]) -> str:
    return ", ".join(islice(names, 5))


class Breakers(Protocol):
    """The circuit breakers that share one policy.

    `acquire` returns None if it must consult a remote breaker, whose reply arrives later as an
    event.
    """

    effect_health: EffectHealth

    def acquire(
        self, command: AcquirePermit, run_id: str, now: float, /
    ) -> PermitGranted | PermitDenied | None: ...

    def settle(self, permit: object, outcome: str, now: float, /) -> None: ...

    def open_for(self, scope: str, for_s: float) -> None: ...


@dataclass(slots=True)
class HostedStep:
    """The state that all runs in a process share for one declared step of a pipeline.

    Attributes:
        instant_verifier: The verifier that the scheduler may call directly, or None if it never
            answers at once, or if a user's function decides about approval.
        has_returned: Whether the step has ever returned, which shows that its services exist.
        has_verdict: Whether the step's verifier has ever given a verdict.
    """

    output_type: OutputType
    instant_verifier: Verifier | None
    has_returned: bool = False
    has_verdict: bool = False


class HostedPipeline:
    """The state that all runs of one pipeline share in a process.

    The host sets `breakers` before the first run starts. A pipeline may repeat its `width` declared
    steps, so the state of step `n` is ``block[n % width]``.
    """

    breakers: Breakers
    is_remote = False  # Whether the pipeline was loaded from the definition of another process.
    # A callback that warns about rate limits that no call has used.
    on_first_success: Callable[[], object] | None = None

    def __init__(self, compiled: CompiledPipeline) -> None:
        self.compiled = compiled
        self.plan = compiled.plan
        self.fingerprint = compiled.plan.fingerprint
        self.identity = compiled.identity
        # Evaluation trials do not count in the metrics.
        self.counter = counter_of(compiled.plan) if current_interceptor.get() is None else None
        self.steps = compiled.pipeline.steps
        self.width = compiled.plan.width
        self.sources = tuple(compiled.versions[step.name].source for step in self.plan.spec.block)
        self.block = [
            HostedStep(
                output_type,
                verifier if _approval_of(step) != "by_output" and verifier._is_instant() else None,
            )
            for step, output_type, verifier in zip(
                compiled.pipeline.block, compiled.output_types, compiled.verifiers, strict=True
            )
        ]
        # Simple rules return the same verdict object each time, so it is validated only once.
        self._last_checked: tuple[object, VerificationResult] = (_NO_VERDICT, _NO_VERDICT)

    def owner_code(self, run_id: str) -> OwnerCode | None:
        """Return the version to record when a run is claimed, or None for a child run."""
        if CHILD_RUN_ID.fullmatch(run_id):
            return None
        return OwnerCode(self.compiled.version, self.is_remote)

    def validate_verdict(self, result: object) -> VerificationResult:
        """Validate and normalize a verifier's result. An invalid result becomes a fault."""
        if self._last_checked[0] is result:
            return self._last_checked[1]
        verdict = checked_verdict(result, self.compiled.verifier.name)
        if isinstance(result, VerificationResult) and type(result.evidence) is tuple:
            self._last_checked = (result, verdict)
        return verdict
