"""The trials of a real agent: a scenario under a layer of verifiers, in this process or on a
cluster, with the same cases and answers.

Every process of a cluster makes the scenario anew from a `Stage`; only plain data travels.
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
from agentraft_ray.cluster import Cluster
from agentraft_ray.evaluation._sandbox import Sandbox
from agentraft_ray.taxonomy import VerdictKind
from agentraft_ray.verifier._content import structured
from agentraft_ray.verifier.base import ask
from agentraft_ray.verifier.callable import CallableVerifier
from agentraft_ray.verifier.completeness import CompletenessVerifier
from agentraft_ray.verifier.composite import QuorumVerifier
from agentraft_ray.verifier.grounding import GroundingVerifier
from agentraft_ray.verifier.schema import SchemaVerifier
from benchmarks.agents.answers import (
    RECORDED,
    RECORDED_BY,
    AgentGone,
    Answers,
    Banked,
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
    "Ended",
    "Layer",
    "Panel",
    "Served",
    "Stage",
    "close_agent",
    "launched",
    "play",
    "refused_in",
    "runner",
]

# Who judges the agent's answers: fixed rules, the library's deterministic checks, a gate that
# refuses.
#
# Checks know the form of an answer and what it was asked with, never the right answer.

LAYERS: Mapping[str, str] = {
    "none": "no layer",
    "rules": "rules only",
    "checks": "checks",
    "gate": "checks, gate",
}
"""What each layer is called in a table. Where there are several judges, any of them vetoes."""

CaseOf = Callable[[Task], Case]


class Layer(NamedTuple):
    """The judges of one layer; answers to families in `refused` go to a person."""

    name: str
    refused: tuple[str, ...] = ()

    def judges_of(self, scenario: Scenario) -> dict[str, Verifier]:
        """By family of questions, who judges the answers."""
        families = {step.family.name for step in scenario.agent_steps}
        if self.name == "rules":
            return dict.fromkeys(families, RulesVerifier())
        more = [scenario.invariant] if scenario.invariant is not None else []
        gate = [CallableVerifier(_cannot_tell, name="gate")]
        return {
            one: QuorumVerifier(
                [*_checks(one), *more, *(gate if one in self.refused else [])], name="checks"
            )
            for one in families
        }


class Panel(Verifier):
    """Judges the agent's steps of a scenario by `judges[family]`; its tools are exact and pass.

    A judge sees the request that the step answers as ``inputs["request"]`` of the task, and the
    goal of its family.
    """

    def __init__(self, scenario: Scenario, case_of: CaseOf, judges: Mapping[str, Verifier]) -> None:
        self._steps = {step.name: step for step in scenario.steps}
        self._scenario, self._case_of, self._judges = scenario, case_of, dict(judges)

    @property
    def name(self) -> str:
        return "panel"

    @property
    def identity(self) -> str:
        return (
            f"panel({self._scenario.name}, "
            f"{', '.join(f'{family}: {one.identity}' for family, one in sorted(self._judges.items()))})"
        )

    async def verify(self, request: VerifyInput) -> VerificationResult:
        step = self._steps[request.step.name]
        if not isinstance(step, AgentStep):
            return VerificationResult.ok(reasoning="done by an exact tool", verifier=self.name)
        item = step.item(self._case_of(request.task), dict(request.history))
        task = Task(step.family.goal, {"request": item.request}, request.task.id)
        return await ask(self._judges[step.family.name], replace(request, task=task))


async def refused_families(
    scenario: Scenario,
    answer: Callable[[AgentStep, Any, int], Any],
    cases: Iterable[Case],
    samples: int,
    alpha: float,
) -> tuple[str, ...]:
    """The families of which more than `alpha` of what the checks let through is wrong, on cases
    that no trial is made of.

    `answer(step, item, sample)` gives the agent's answers; those to one request are judged once.
    """
    judges = Layer("checks").judges_of(scenario)
    passed: dict[str, list[bool]] = {family: [] for family in judges}
    seen: set[tuple[str, str]] = set()

    async def judged(step: AgentStep, truth: Mapping[str, Any], case: Case, sample: int) -> None:
        item, names = step.item(case, truth), [one.name for one in scenario.steps]
        given = await answer(step, item, sample)
        before = [(name, truth[name]) for name in names[: names.index(step.name)]]
        request = VerifyInput(
            Task(step.family.goal, {"request": item.request}, "fit"),
            Step(step.name, str),
            given.output,
            before,
        )
        if (await ask(judges[step.family.name], request)).kind is not VerdictKind.REJECT:
            passed[step.family.name].append(given.is_right)

    for case in cases:
        truth = scenario.truth(case)
        for step in scenario.agent_steps:
            place = (step.family.name, step.item(case, truth).request)
            if place not in seen:
                seen.add(place)
                await asyncio.gather(
                    *(judged(step, truth, case, sample) for sample in range(samples))
                )
    return tuple(
        sorted(
            family
            for family, right in passed.items()
            if not right or right.count(False) > alpha * len(right)
        )
    )


def _cannot_tell(_: VerifyInput) -> VerificationResult:
    return VerificationResult.abstain("too many wrong answers of this family pass the checks")


class _Reading(Verifier):
    """A check that is given the record which an answer of pairs states."""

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
        return [form, *(map(_Reading, others) if family == "extract" else others)]
    if family == "confirm":
        return [RulesVerifier(), grounded, CompletenessVerifier(values=_facts)]
    return [RulesVerifier(), CallableVerifier(_is_given, name="given")]


def _is_order(request: VerifyInput) -> bool:
    return _ORDER.fullmatch(str(request.output)) is not None


def _values(request: VerifyInput) -> list[str | int]:
    """The names, numbers, times and days that the request gives: a record of it has them all."""
    # Without the labels of the request and of its answer.
    text = request.task.inputs["request"].partition(": ")[2].rpartition("\n")[0]
    found = [one for one in _VALUE.findall(text) if one not in _OPENS_A_SENTENCE]
    return [int(one) if one.isdigit() else one for one in found]


def _fills_each_once(request: VerifyInput) -> bool:
    """Every field holds a value of the request, and none holds that of another one."""
    stated = structured(request.output)
    used = Counter(map(str, stated.values())) if isinstance(stated, dict) else Counter()
    return bool(used) and used <= Counter(map(str, _values(request)))


def _request(request: VerifyInput) -> list[Any]:
    return [request.task.inputs["request"]]


def _facts(request: VerifyInput) -> list[str]:
    """The values in ``key value; key value``, the line of facts of a request."""
    line = request.task.inputs["request"].splitlines()[0].partition(": ")[2]
    return [fact.strip().partition(" ")[2] for fact in line.split(";")]


def _is_given(request: VerifyInput) -> bool:
    """One word of the request: all that can be said of an answer that is looked up or chosen."""
    words = _words_of(str(request.output))
    return len(words) == 1 and words <= _words_of(request.task.inputs["request"])


def _words_of(text: str) -> set[str]:
    return {word.casefold() for word in re.findall(r"\w+(?:[.:-]\w+)*", text)}


_CASES_MAX = 4_096
_AT_A_TIME = 32  # trials, so about as many verdicts in one batch of a model
# Rejections in a row that would open a breaker: the trials are to be independent.
_NEVER = 1_000_000_000
_FIT_CASES, _FIT_SAMPLES = 160, 8
_WRONG_MAX = 0.05  # of what the checks let through, or the gate refuses the family


@dataclass(frozen=True)
class Stage:
    """The trials of one scenario: the same cases and the same first answers in every process.
    Without `served` they are recorded ones.
    """

    name: str
    seed: int = 0
    served: Served | None = None

    @property
    def generator(self) -> str:
        """The agent's name, with how it was asked."""
        return RECORDED_BY if self.served is None else self.served.generator

    @property
    def answers(self) -> Answers:
        """The agent's answers, one object a process."""
        return _answers(self.served)

    @property
    def scenario(self) -> Scenario:
        """What the steps do, and what would be right."""
        return _scenario(self.name, says_so=self.served is not None)

    @property
    def sources(self) -> Sources:
        """Where the items of its cases come from. A served agent's bank stays closed: verifiers
        need cases, too, and it has one writer.
        """
        answers = self.answers if self.served is None else None
        return answers.source if isinstance(answers, Recorded) else generated

    @property
    def pipeline(self) -> Pipeline:
        """The steps, for `wrap`. One that raises ends its run: an agent that is not there, and a
        tool that refuses, are asked once.
        """
        steps = [
            Step(one.name, self.answer, goal=one.family.goal, max_errors=0)
            if isinstance(one, AgentStep)
            else Step(one.name, self.use, max_errors=0)
            for one in self.scenario.steps
        ]
        return Pipeline(steps, name=self.name)

    def case(self, number: int) -> Case:
        """What trial `number` is about."""
        return _case(self, number)

    def case_of(self, task: Task) -> Case:
        """What the run of a task is about."""
        return self.case(int(task.inputs["trial"]))

    async def answer(self, ctx: StepContext) -> str:
        """A step of the agent."""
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
        """A step of an exact tool."""
        step = self._steps[ctx.step_name]
        assert not isinstance(step, AgentStep)
        return step.run(self.case_of(ctx.task), ctx.outputs)

    @property
    def _steps(self) -> dict[str, Any]:
        return {step.name: step for step in self.scenario.steps}


@lru_cache
def _answers(served: Served | None) -> Recorded | Banked:
    return Recorded(RECORDED) if served is None else Banked(served)


@lru_cache
def _scenario(name: str, *, says_so: bool) -> Scenario:
    return scenario_of(name, says_so=says_so)


@lru_cache(_CASES_MAX)
def _case(stage: Stage, number: int) -> Case:
    return stage.scenario.case(stage.seed, "trial", number, stage.sources)


async def close_agent(served: Served | None) -> None:
    """Leave the agent and its bank to other processes."""
    if served is not None:
        answers = _answers(served)
        _answers.cache_clear()
        assert isinstance(answers, Banked)
        await answers.close()


class LayerPanel(Panel):
    """The panel of a layer, which travels as what it is made of: checks do not all fit into a
    message.
    """

    def __init__(self, stage: Stage, layer: Layer) -> None:
        super().__init__(stage.scenario, stage.case_of, layer.judges_of(stage.scenario))
        self._made_of = (stage, layer)

    def __reduce__(self) -> tuple[type[LayerPanel], tuple[Stage, Layer]]:
        return LayerPanel, self._made_of


class Ended(NamedTuple):
    """How a trial ended. `steps` of the agent were begun, with `attempts` answers in all."""

    outcome: Outcome
    is_parked: bool = False
    steps: int = 0
    attempts: int = 0


def launched(directory: str, *, workers: int) -> Cluster:
    """A deployment on this machine, with a data directory of its own."""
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
    """Return a function that runs a task under a layer: on the engine of `agentraft eval`, or on a
    cluster.
    """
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
    progress: Callable[[int, int], None] = lambda made, total: None,  # noqa: ARG005
) -> list[Ended]:
    """All trials of a layer, in the order of their cases. Raises AgentGone where the agent does not
    answer.
    """
    room, made = asyncio.Semaphore(_AT_A_TIME), 0

    async def run(number: int) -> Ended:
        nonlocal made
        async with room:
            task = Task(
                stage.scenario.title, {"trial": number}, id=f"{stage.name}-{layer}-{number}"
            )
            result = await run_task(task)
        made += 1
        progress(made, trials)
        return _ended(stage, number, result)

    return list(await asyncio.gather(*map(run, range(trials))))


def _ended(stage: Stage, number: int, result: RunResult) -> Ended:
    if AgentGone.__name__ in (result.error or ""):
        raise AgentGone(str(result.error))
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
    return Ended(outcome, result.is_parked, len(attempts), sum(attempts))


async def refused_in(stage: Stage) -> tuple[str, ...]:
    """The families of a scenario that the gate leaves to people, found on cases that no trial is
    made of.
    """
    cases = (
        stage.scenario.case(stage.seed, "fit", number, stage.sources)
        for number in range(_FIT_CASES if stage.served is None else 20)
    )

    async def answer(step: AgentStep, item: Any, sample: int) -> Any:
        return await stage.answers.get(step.family, item, sample)

    return await refused_families(
        stage.scenario, answer, cases, _FIT_SAMPLES if stage.served is None else 4, _WRONG_MAX
    )
