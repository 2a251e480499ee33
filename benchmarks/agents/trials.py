"""Trials of a real agent under a layer of verifiers, in this process or on a cluster.

Both use the same cases and answers. Each cluster process rebuilds the scenario from a `Stage`, so
only plain data is serialized.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, NamedTuple, TypedDict

from agentraft_ray import (
    Pipeline,
    RulesVerifier,
    RunResult,
    Step,
    StepContext,
    Task,
    VerificationResult,
    Verifier,
    VerifyInput,
    wrap,
)
from agentraft_ray._values.content import structured
from agentraft_ray.cluster import Cluster
from agentraft_ray.evaluation._sandbox import Sandbox
from agentraft_ray.taxonomy import VerdictKind
from agentraft_ray.verifier.base import ask
from agentraft_ray.verifier.callable import CallableVerifier
from agentraft_ray.verifier.completeness import CompletenessVerifier
from agentraft_ray.verifier.composite import QuorumVerifier
from agentraft_ray.verifier.grounding import GroundingVerifier
from agentraft_ray.verifier.schema import SchemaVerifier
from benchmarks.agents.answers import (
    RECORDED,
    RECORDED_BY,
    AgentUnavailable,
    Answers,
    CachedAnswers,
    Recorded,
    Served,
)
from benchmarks.agents.scenarios import (
    AgentStep,
    Case,
    Scenario,
    Sources,
    fields_of,
    generated,
    scenario_of,
)
from benchmarks.faults.scenario import Outcome

__all__ = [
    "LAYERS",
    "Layer",
    "Panel",
    "Served",
    "Stage",
    "TrialOutcome",
    "close_agent",
    "launched",
    "play",
    "refused_in",
    "runner",
]

# The layers verify the agent's answers with fixed rules, with the library's deterministic checks,
# or with those checks plus a gate that sends unreliable request families to a human.
#
# The checks know the request and the expected form of the answer, but never the correct answer.

LAYERS: Mapping[str, str] = {
    "none": "no layer",
    "rules": "rules only",
    "checks": "checks",
    "gate": "checks, gate",
}
"""The display name of each layer. If a layer has several verifiers, any of them can reject."""

CaseOf = Callable[[Task], Case]


class Layer(NamedTuple):
    """A set of verifiers. Answers to the request families in `refused` go to human review."""

    name: str
    refused: tuple[str, ...] = ()

    def verifiers_for(self, scenario: Scenario) -> dict[str, Verifier]:
        """Return the verifier for each request family."""
        families = {step.family.name for step in scenario.agent_steps}
        if self.name == "rules":
            return dict.fromkeys(families, RulesVerifier())
        more = [scenario.invariant] if scenario.invariant is not None else []
        gate = [CallableVerifier(_abstain, name="gate")]
        return {
            family: QuorumVerifier(
                [*_checks(family), *more, *(gate if family in self.refused else [])], name="checks"
            )
            for family in families
        }


class Panel(Verifier):
    """A verifier that routes each agent step to the verifier for its request family.

    Tool steps always pass. Each inner verifier sees the step's request as `inputs["request"]` and
    the family's goal as the task's goal.
    """

    def __init__(
        self, scenario: Scenario, case_of: CaseOf, verifiers: Mapping[str, Verifier]
    ) -> None:
        self._steps = {step.name: step for step in scenario.steps}
        self._scenario, self._case_of, self._verifiers = scenario, case_of, dict(verifiers)

    @property
    def name(self) -> str:
        return "panel"

    @property
    def identity(self) -> str:
        members = (
            f"{family}: {verifier.identity}" for family, verifier in sorted(self._verifiers.items())
        )
        return f"panel({self._scenario.name}, {', '.join(members)})"

    async def verify(self, request: VerifyInput) -> VerificationResult:
        step = self._steps[request.step.name]
        if not isinstance(step, AgentStep):
            return VerificationResult.ok(reasoning="done by an exact tool", verifier=self.name)
        item = step.item(self._case_of(request.task), dict(request.history))
        task = Task(step.family.goal, {"request": item.request}, request.task.id)
        return await ask(self._verifiers[step.family.name], replace(request, task=task))


async def refused_families(
    scenario: Scenario,
    answer: Callable[[AgentStep, Any, int], Any],
    cases: Iterable[Case],
    samples: int,
    alpha: float,
) -> tuple[str, ...]:
    """Return the request families in which more than `alpha` of the accepted answers are wrong.

    The rate is measured on cases that the trials do not use. `answer(step, item, sample)` returns
    the agent's answers, and each distinct request is counted once.
    """
    verifiers = Layer("checks").verifiers_for(scenario)
    passed: dict[str, list[bool]] = {family: [] for family in verifiers}
    seen: set[tuple[str, str]] = set()

    async def verify_sample(
        step: AgentStep, truth: Mapping[str, Any], case: Case, sample: int
    ) -> None:
        item, names = step.item(case, truth), [entry.name for entry in scenario.steps]
        given = await answer(step, item, sample)
        before = [(name, truth[name]) for name in names[: names.index(step.name)]]
        request = VerifyInput(
            Task(step.family.goal, {"request": item.request}, "fit"),
            Step(step.name, str),
            given.output,
            before,
        )
        if (await ask(verifiers[step.family.name], request)).kind is not VerdictKind.REJECT:
            passed[step.family.name].append(given.is_right)

    for case in cases:
        truth = scenario.truth(case)
        for step in scenario.agent_steps:
            key = (step.family.name, step.item(case, truth).request)
            if key not in seen:
                seen.add(key)
                await asyncio.gather(
                    *(verify_sample(step, truth, case, sample) for sample in range(samples))
                )
    return tuple(
        sorted(
            family
            for family, right in passed.items()
            if not right or right.count(False) > alpha * len(right)
        )
    )


def _abstain(_: VerifyInput) -> VerificationResult:
    return VerificationResult.abstain("too many wrong answers of this family pass the checks")


class _ParsedFields(Verifier):
    """A wrapper that parses an `a=1; b=2` answer into a dict before verifying it."""

    def __init__(self, inner: Verifier) -> None:
        self._inner = inner

    @property
    def name(self) -> str:
        return self._inner.name

    @property
    def identity(self) -> str:
        return f"of-fields({self._inner.identity})"

    async def verify(self, request: VerifyInput) -> VerificationResult:
        output = fields_of(str(request.output)) or request.output
        return await self._inner.verify(replace(request, output=output))


_CALL = TypedDict("_CALL", {"with": str, "day": str, "time": str, "minutes": int})
_ORDER = re.compile(r"name=[^\s;=]+; item=[^\s;=]+; city=[^\s;=]+")
_VALUE = re.compile(r"\d+(?::\d+)?|\b[A-Z][a-z]+\b")
_OPENS_A_SENTENCE = frozenset("Please Shipping Schedule Set On".split())


def _checks(family: str) -> Collection[Verifier]:
    grounded = GroundingVerifier(sources=_request, quotations=False)
    if family in ("toolcall", "extract"):
        form = (
            SchemaVerifier(_CALL, name="form")
            if family == "toolcall"
            else CallableVerifier(_is_order, name="form")
        )
        others = [
            CompletenessVerifier(values=_values),
            grounded,
            CallableVerifier(_fills_each_once, name="slots"),
        ]
        return [form, *(map(_ParsedFields, others) if family == "extract" else others)]
    if family == "confirm":
        return [RulesVerifier(), grounded, CompletenessVerifier(values=_facts)]
    return [RulesVerifier(), CallableVerifier(_is_given, name="given")]


def _is_order(request: VerifyInput) -> bool:
    return _ORDER.fullmatch(str(request.output)) is not None


def _values(request: VerifyInput) -> list[str | int]:
    """Return the names, numbers, times and days in the request, which the answer must contain."""
    # Strip the labels of the request and of the answer.
    text = request.task.inputs["request"].partition(": ")[2].rpartition("\n")[0]
    found = [value for value in _VALUE.findall(text) if value not in _OPENS_A_SENTENCE]
    return [int(value) if value.isdigit() else value for value in found]


def _fills_each_once(request: VerifyInput) -> bool:
    """Return whether each field of the answer holds a different value from the request."""
    stated = structured(request.output)
    used = Counter(map(str, stated.values())) if isinstance(stated, dict) else Counter()
    return bool(used) and used <= Counter(map(str, _values(request)))


def _request(request: VerifyInput) -> list[Any]:
    return [request.task.inputs["request"]]


def _facts(request: VerifyInput) -> list[str]:
    """Return the values in the request's first line, which has the form `key value; key value`."""
    line = request.task.inputs["request"].splitlines()[0].partition(": ")[2]
    return [fact.strip().partition(" ")[2] for fact in line.split(";")]


def _is_given(request: VerifyInput) -> bool:
    """Return whether the answer is a single word that occurs in the request."""
    words = _words_of(str(request.output))
    return len(words) == 1 and words <= _words_of(request.task.inputs["request"])


def _words_of(text: str) -> set[str]:
    return {word.casefold() for word in re.findall(r"\w+(?:[.:-]\w+)*", text)}


_MAX_CACHED_CASES = 4_096
_CONCURRENCY = 32  # Concurrent trials, and roughly the batch size of a model.
# A failure threshold that never opens a breaker, so that trials stay independent.
_NEVER = 1_000_000_000
_FIT_CASES, _FIT_SAMPLES = 160, 8
_MAX_ERROR_RATE = 0.05  # A family goes to human review if more of its accepted answers are wrong.


@dataclass(frozen=True)
class Stage:
    """The settings from which any process can rebuild a scenario's cases and first answers.

    If `served` is None, recorded answers are used.
    """

    name: str
    seed: int = 0
    served: Served | None = None

    @property
    def generator(self) -> str:
        """The name of the agent, including its prompt style and temperature."""
        return RECORDED_BY if self.served is None else self.served.generator

    @property
    def answers(self) -> Answers:
        """The source of the agent's answers, shared within a process."""
        return _answers(self.served)

    @property
    def scenario(self) -> Scenario:
        """The scenario, with its steps and correct answers."""
        return _scenario(self.name, confirms=self.served is not None)

    @property
    def sources(self) -> Sources:
        """The source of the items for each case.

        This does not open a served agent's answer cache, because verifiers also need cases and only
        one process may lock the cache.
        """
        answers = self.answers if self.served is None else None
        return answers.source if isinstance(answers, Recorded) else generated

    @property
    def pipeline(self) -> Pipeline:
        """The scenario as a pipeline. A step that raises an error is not retried."""
        steps = [
            Step(step.name, self.answer, goal=step.family.goal, max_errors=0)
            if isinstance(step, AgentStep)
            else Step(step.name, self.use, max_errors=0)
            for step in self.scenario.steps
        ]
        return Pipeline(steps, name=self.name)

    def case(self, number: int) -> Case:
        """Return the case for trial `number`."""
        return _case(self, number)

    def case_of(self, task: Task) -> Case:
        """Return the case that a task refers to."""
        return self.case(int(task.inputs["trial"]))

    async def answer(self, ctx: StepContext) -> str:
        """Run an agent step and return the agent's answer."""
        step = self._steps[ctx.step_name]
        assert isinstance(step, AgentStep)
        item = step.item(self.case_of(ctx.task), ctx.outputs)
        hint = ctx.hint if self.answers.takes_hints else None
        return (
            await self.answers.get(
                step.family, item, ctx.attempt, hint, trial=ctx.task.inputs["trial"]
            )
        ).output

    def use(self, ctx: StepContext) -> Any:
        """Run a tool step and return its output."""
        step = self._steps[ctx.step_name]
        assert not isinstance(step, AgentStep)
        return step.run(self.case_of(ctx.task), ctx.outputs)

    @property
    def _steps(self) -> dict[str, Any]:
        return {step.name: step for step in self.scenario.steps}


@lru_cache
def _answers(served: Served | None) -> Recorded | CachedAnswers:
    return Recorded(RECORDED) if served is None else CachedAnswers(served)


@lru_cache
def _scenario(name: str, *, confirms: bool) -> Scenario:
    return scenario_of(name, confirms=confirms)


@lru_cache(_MAX_CACHED_CASES)
def _case(stage: Stage, number: int) -> Case:
    return stage.scenario.case(stage.seed, "trial", number, stage.sources)


async def close_agent(served: Served | None) -> None:
    """Close the agent's client and release the lock on its answer cache."""
    if served is not None:
        answers = _answers(served)
        _answers.cache_clear()
        assert isinstance(answers, CachedAnswers)
        await answers.close()


class LayerPanel(Panel):
    """A `Panel` that is pickled as its stage and layer, because some checks cannot be pickled."""

    def __init__(self, stage: Stage, layer: Layer) -> None:
        super().__init__(stage.scenario, stage.case_of, layer.verifiers_for(stage.scenario))
        self._arguments = (stage, layer)

    def __reduce__(self) -> tuple[type[LayerPanel], tuple[Stage, Layer]]:
        return LayerPanel, self._arguments


class TrialOutcome(NamedTuple):
    """The outcome of a trial, with the number of agent steps started and their total attempts."""

    outcome: Outcome
    is_parked: bool = False
    steps: int = 0
    attempts: int = 0


def launched(directory: str, *, workers: int) -> Cluster:
    """Launch a local cluster that stores its data in `directory`."""
    return Cluster.launch(
        name="agents",
        directory=directory,
        workers=workers,
        worker_cpus=0.0,
        verifier_cpus=0.0,
        log_to_driver=False,
    )


Run = Callable[[Task], Awaitable[RunResult]]


def runner(stage: Stage, layer: Layer, retries: int, cluster: Cluster | None = None) -> Run:
    """Return a function that runs a task under a layer, in an evaluation sandbox or a cluster."""
    where: dict[str, Any] = {"store": "memory"} if cluster is None else {"cluster": cluster}
    panel = RulesVerifier() if layer.name == "none" else LayerPanel(stage, layer)
    coordinator = wrap(
        stage.pipeline,
        verifier=panel,
        max_retries=retries,
        failure_threshold=_NEVER,
        cooldown_seconds=0.0,
        **where,
    )
    if cluster is not None:
        return coordinator.run
    sandbox = Sandbox(coordinator.compiled)

    async def run(task: Task) -> RunResult:
        return (await sandbox.measure(task, verifies=layer.name != "none")).result

    return run


async def play(
    run_task: Run,
    stage: Stage,
    layer: str,
    trials: int,
    progress: Callable[[int, int], None] = lambda finished, total: None,  # noqa: ARG005
) -> list[TrialOutcome]:
    """Run all trials of a layer, and return their results in case order.

    Raises:
        AgentUnavailable: The agent's server did not respond.
    """
    slots, finished = asyncio.Semaphore(_CONCURRENCY), 0

    async def run(number: int) -> TrialOutcome:
        nonlocal finished
        async with slots:
            task = Task(
                stage.scenario.title, {"trial": number}, id=f"{stage.name}-{layer}-{number}"
            )
            result = await run_task(task)
        finished += 1
        progress(finished, trials)
        return _ended(stage, number, result)

    return list(await asyncio.gather(*map(run, range(trials))))


def _ended(stage: Stage, number: int, result: RunResult) -> TrialOutcome:
    if AgentUnavailable.__name__ in (result.error or ""):
        raise AgentUnavailable(str(result.error))
    names = {step.name for step in stage.scenario.agent_steps}
    attempts = [step.attempts for step in result.steps if step.name in names and step.attempts]
    is_right = result.success and stage.scenario.is_right(stage.case(number), result.output)
    outcome = (
        Outcome.SUCCESS
        if is_right
        else Outcome.SILENT_CORRUPTION
        if result.success
        else Outcome.CAUGHT_FAILURE
    )
    return TrialOutcome(outcome, result.is_parked, len(attempts), sum(attempts))


async def refused_in(stage: Stage) -> tuple[str, ...]:
    """Return the request families that need human review, based on the calibration cases."""
    cases = (
        stage.scenario.case(stage.seed, "fit", number, stage.sources)
        for number in range(_FIT_CASES if stage.served is None else 20)
    )

    async def answer(step: AgentStep, item: Any, sample: int) -> Any:
        return await stage.answers.get(step.family, item, sample)

    return await refused_families(
        stage.scenario, answer, cases, _FIT_SAMPLES if stage.served is None else 4, _MAX_ERROR_RATE
    )
