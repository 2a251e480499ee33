"""Who judges the agent's answers: fixed rules, the library's deterministic checks, a gate that refuses.

Checks know the form of an answer and what it was asked with, never the right answer.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple, TypedDict

from agentraft_ray import RulesVerifier, Step, Task, VerificationResult, Verifier, VerifyInput
from agentraft_ray.taxonomy import VerdictKind
from agentraft_ray.verifier.base import ask
from agentraft_ray.verifier.callable import CallableVerifier
from agentraft_ray.verifier.completeness import CompletenessVerifier
from agentraft_ray.verifier.composite import QuorumVerifier
from agentraft_ray.verifier.content import structured
from agentraft_ray.verifier.grounding import GroundingVerifier
from agentraft_ray.verifier.schema import SchemaVerifier
from benchmarks.agents.families import fields_of
from benchmarks.agents.scenarios import AgentStep, Case, Scenario

__all__ = ["LAYERS", "Layer", "Panel", "refused_families"]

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
        return {one: QuorumVerifier([*_checks(one), *more, *(gate if one in self.refused else [])], name="checks") for one in families}


class Panel(Verifier):
    """Judges the agent's steps of a scenario by `judges[family]`; its tools are exact and pass.

    A judge sees the request that the step answers as ``inputs["request"]`` of the task, and the goal of its family.
    """

    def __init__(self, scenario: Scenario, case_of: CaseOf, judges: Mapping[str, Verifier]) -> None:
        self._steps = {step.name: step for step in scenario.steps}
        self._scenario, self._case_of, self._judges = scenario, case_of, dict(judges)

    @property
    def name(self) -> str:
        return "panel"

    @property
    def identity(self) -> str:
        return f"panel({self._scenario.name}, {', '.join(f'{family}: {one.identity}' for family, one in sorted(self._judges.items()))})"

    async def verify(self, request: VerifyInput) -> VerificationResult:
        step = self._steps[request.step.name]
        if not isinstance(step, AgentStep):
            return VerificationResult.ok(reasoning="done by an exact tool", verifier=self.name)
        item = step.item(self._case_of(request.task), dict(request.history))
        shown = Task(step.family.goal, {"request": item.request}, request.task.id)
        return await ask(self._judges[step.family.name], replace(request, task=shown))


async def refused_families(
    scenario: Scenario, answer: Callable[[AgentStep, Any, int], Any], cases: Iterable[Case], samples: int, alpha: float
) -> tuple[str, ...]:
    """The families of which more than `alpha` of what the checks let through is wrong, on cases that no trial is made of.

    `answer(step, item, sample)` gives the agent's answers; those to one request are judged once.
    """
    judges = Layer("checks").judges_of(scenario)
    passed: dict[str, list[bool]] = {family: [] for family in judges}
    seen: set[tuple[str, str]] = set()

    async def judged(step: AgentStep, truth: Mapping[str, Any], case: Case, sample: int) -> None:
        item, names = step.item(case, truth), [one.name for one in scenario.steps]
        given = await answer(step, item, sample)
        before = [(name, truth[name]) for name in names[: names.index(step.name)]]
        shown = VerifyInput(Task(step.family.goal, {"request": item.request}, "fit"), Step(step.name, str), given.output, before)
        if (await ask(judges[step.family.name], shown)).kind is not VerdictKind.REJECT:
            passed[step.family.name].append(given.is_right)

    for case in cases:
        truth = scenario.truth(case)
        for step in scenario.agent_steps:
            place = (step.family.name, step.item(case, truth).request)
            if place not in seen:
                seen.add(place)
                await asyncio.gather(*(judged(step, truth, case, sample) for sample in range(samples)))
    return tuple(sorted(family for family, right in passed.items() if not right or right.count(False) > alpha * len(right)))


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
        form = SchemaVerifier(_CALL, name="form") if family == "toolcall" else CallableVerifier(_is_order, name="form")
        others = [CompletenessVerifier(values=_values), grounded, CallableVerifier(_fills_each_once, name="slots")]
        return [form, *(map(_Reading, others) if family == "extract" else others)]
    if family == "confirm":
        return [RulesVerifier(), grounded, CompletenessVerifier(values=_facts)]
    return [RulesVerifier(), CallableVerifier(_is_given, name="given")]


def _is_order(request: VerifyInput) -> bool:
    return _ORDER.fullmatch(str(request.output)) is not None


def _values(request: VerifyInput) -> list[str | int]:
    """The names, numbers, times and days that the request gives: a record of it has them all."""
    told = request.task.inputs["request"].partition(": ")[2].rpartition("\n")[0]  # without the labels of the request and of its answer
    found = [one for one in _VALUE.findall(told) if one not in _OPENS_A_SENTENCE]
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
    """One word that stands in the request: all that can be said of an answer that is looked up or chosen."""
    words = _words_of(str(request.output))
    return len(words) == 1 and words <= _words_of(request.task.inputs["request"])


def _words_of(text: str) -> set[str]:
    return {word.casefold() for word in re.findall(r"\w+(?:[.:-]\w+)*", text)}
