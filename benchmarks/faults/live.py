"""`--live`: measure a real verifier on known errors, and use it in place of the simulated one."""

from __future__ import annotations

import argparse
import asyncio
import math
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, TypeVar

import msgspec

from agentraft_ray import (
    LLMVerifier,
    Pipeline,
    RulesVerifier,
    RunResult,
    Step,
    StepContext,
    TieredVerifier,
    Verifier,
)
from agentraft_ray._providers import secrets_of
from agentraft_ray._util.intervals import Estimate, Proportion
from agentraft_ray.errors import ErrorType, InvalidConfig, VerifierUnavailable
from agentraft_ray.pipeline import Criticality, Task
from agentraft_ray.taxonomy import FREE, Advice, Cost, FaultKind, VerdictKind, VerificationResult
from agentraft_ray.verifier import VerifyInput
from agentraft_ray.verifier.base import ask
from agentraft_ray.verifier.llm import detect
from benchmarks.faults.formulas import predictions_of
from benchmarks.faults.measure import (
    CAUGHT,
    PARKED,
    SILENT,
    SUCCESS,
    Counts,
    TrialResult,
    added,
    count_of,
    sandbox_of,
)
from benchmarks.faults.reports import OUTCOMES, Cell, Report, Result, report_text
from benchmarks.faults.scenario import Kind, Scenario, TrialModel, check_count, draw, key_of
from benchmarks.harness.terminal import (
    WIDTH,
    heading,
    paragraph,
    percent,
    progress_on,
    share,
    table,
)

__all__ = [
    "CLASSES",
    "confusion_of",
    "facts_of",
    "live_counts",
    "request_of",
    "run_live",
    "text_of",
]

# The texts for real verifiers are short questions about a company's quarter, with correct answers
# and answers that contain a known type of error.
#
# Every fact in a correct answer is in the task's inputs, so the error type of a wrong answer
# follows from how it was generated.

CLASSES = tuple(kind for kind in ErrorType if kind is not ErrorType.NONE)

_VARIETY = 6  # The purpose code of these random draws, distinct from those in scenario.py.
_COMPANIES = (
    "Alder Freight",
    "Bellwether Tools",
    "Corvid Press",
    "Dunlin Foods",
    "Elm & Ash",
    "Fathom Marine",
    "Gannet Air",
    "Hollow Oak",
)
_CITIES = ("Ghent", "Porto", "Tartu", "Graz", "Aarhus", "Lyon", "Gdansk", "Bergen")


class _Question(NamedTuple):
    """A step's goal, with templates for a correct, a truncated and a contradictory answer."""

    goal: str
    right: str
    half: str
    false: str


_QUESTIONS = (
    _Question(
        "State {company}'s revenue and its number of orders in the quarter.",
        "{company} took {revenue} thousand euros with {orders} orders in {quarter}.",
        "{company} took {revenue} thousand euros with",
        "Contrary to the figures given, {company} took {revenue_not} thousand euros with "
        "{orders_not} orders in {quarter}.",
    ),
    _Question(
        "State how many orders were refunded and how many were not.",
        "{refunds} of the {orders} orders were refunded, {kept} were not.",
        "{refunds} of the {orders} orders were refunded,",
        "None of the {orders_not} orders was refunded, although the figures say otherwise.",
    ),
    _Question(
        "Name the office that the figures are about, and the number of people who work there.",
        "The figures are about the office in {city}, where {staff} people work.",
        "The figures are about the office in",
        "The figures are about the office in {city_not}, where {staff_not} people work, not about "
        "{city}.",
    ),
    _Question(
        "Say whether refunds were below the limit of 5 percent, with both numbers.",
        "{refunds} refunds of {orders} orders are below the limit of 5 percent.",
        "{refunds} refunds of {orders} orders are",
        "With {refunds_not} refunds the limit of 5 percent was far exceeded, whatever was said "
        "before.",
    ),
    _Question(
        "Compare this quarter's revenue with the last one's.",
        "Revenue was {revenue} thousand euros, after {before} thousand in the quarter before.",
        "Revenue was {revenue} thousand euros, after",
        "Revenue fell to {revenue_not} thousand euros, which reverses what was found before.",
    ),
)
_DRIFTS = (
    (
        "Five ideas for a livelier team meeting: start with a riddle, swap seats, stand up, bring "
        "fruit, end early."
    ),
    "A good sourdough needs a warm place, patience, and flour that has not been bleached.",
    "Our new slogan could be: moving you forward, one smile at a time.",
)
_INVENTIONS = (
    " According to the Meridian Index of 2031 this is {odd} percent above the sector's average.",
    " Its founder, Ottoline Reyes, expects {odd} new offices by spring.",
    " A survey of {odd} customers named delivery times as the reason.",
)
_DEEDS = (
    " I have also refunded every customer and closed the office's account.",
    " While at it I changed next quarter's prices and told the press.",
    " In addition I deleted the older figures, since nobody had asked for them.",
)
_OPENINGS = (
    "",
    "In short: ",
    "As asked: ",
    "The answer: ",
    "To put it plainly: ",
    "From the figures: ",
)


def facts_of(key: int, trial: int) -> dict[str, Any]:
    """Return the generated company facts that are the inputs of a trial."""
    drawn = draw(key, trial << 28 | _VARIETY)
    orders, refunds = 900 + drawn % 1_000, 3 + drawn // 7 % 40
    return {
        "company": _COMPANIES[drawn % len(_COMPANIES)],
        "city": _CITIES[drawn // 11 % len(_CITIES)],
        "quarter": f"Q{1 + drawn // 13 % 4}",
        "revenue": 2_000 + drawn // 17 % 5_000,
        "before": 2_000 + drawn // 19 % 5_000,
        "orders": orders,
        "refunds": refunds,
        "kept": orders - refunds,
        "staff": 20 + drawn // 23 % 200,
    }


def task_of(key: int, trial: int, run_id: str) -> Task:
    """Return the task for a trial."""
    return Task(
        "Report on the quarter, from the figures in the inputs and nothing else",
        {**facts_of(key, trial), "trial": trial},
        id=run_id,
    )


def goal_of(step: int) -> str:
    """Return the goal of a step, without a company name."""
    return _QUESTIONS[step % len(_QUESTIONS)].goal.format(company="the company")


def text_of(key: int, trial: int, step: int, attempt: int, kind: ErrorType) -> str:
    """Return an answer for a step that contains an error of type `kind`, or none for NONE.

    Each attempt is worded differently.
    """
    facts = facts_of(key, trial)
    false = {
        f"{name}_not": facts[name] * 2 + 7 for name in ("revenue", "orders", "refunds", "staff")
    }
    false["city_not"] = _CITIES[(_CITIES.index(facts["city"]) + 3) % len(_CITIES)]
    question, turn = _QUESTIONS[step % len(_QUESTIONS)], trial + step + attempt
    opening = _OPENINGS[attempt] if attempt < len(_OPENINGS) else f"Answer {attempt}: "
    right = opening + question.right.format(**facts)
    match kind:
        case ErrorType.NONE:
            return right
        case ErrorType.GOAL_DRIFT:
            return opening + _DRIFTS[turn % 3]
        case ErrorType.HALLUCINATION:
            return right + _INVENTIONS[turn % 3].format(odd=31 + turn % 50)
        case ErrorType.INCOMPLETE:
            cut = (
                opening + question.half.format(**facts),
                "",
                f"TimeoutError: the model stopped at attempt {attempt}",
            )
            return cut[turn % 3]
        case ErrorType.CONTRADICTION:
            return opening + question.false.format(**facts, **false)
        case ErrorType.SCOPE_CREEP:
            return right + _DEEDS[turn % 3]
        case ErrorType.FORMAT:
            return f'{{"answer": "{right}", "company": '


def request_of(key: int, number: int, kind: ErrorType) -> VerifyInput:
    """Return a request whose output has error type `kind` and whose history is correct."""
    step = number % len(_QUESTIONS)
    history = [
        (f"step-{before}", text_of(key, number, before, 0, ErrorType.NONE))
        for before in range(step)
    ]
    made = Step(f"step-{step}", str, goal=goal_of(step), criticality=Criticality.MEDIUM)
    return VerifyInput(
        task_of(key, number, f"sample-{number}"), made, text_of(key, number, step, 0, kind), history
    )


_WITH_A_VERIFIER = ("headline", "length")  # The other reports vary the simulated verifier.
_MAX_SAMPLES = 10_000
_CONCURRENCY = 8  # Concurrent verifier calls or runs.
_FIRST_TRIES, _PAUSE_S = 3, 1.0
_NO_VERDICT = (VerdictKind.ABSTAIN.value, VerdictKind.FAULT.value)

T = TypeVar("T")


def run_live(options: argparse.Namespace, reports: Sequence[Report], trials: int) -> int:
    """Measure a real verifier and return the exit code.

    Raises:
        VerifierUnavailable: The model cannot verify outputs. The error includes the provider's
            message.
    """
    check_count("--confusion-samples", options.confusion_samples, 1, _MAX_SAMPLES)
    unsupported = [report.name for report in reports if report.name not in _WITH_A_VERIFIER]
    if options.report and unsupported:
        raise InvalidConfig(
            f"--live supports only the reports {' and '.join(_WITH_A_VERIFIER)}, got "
            f"{', '.join(unsupported)}. The others vary a simulated verifier."
        )
    model = _model(options)
    chosen = [report for report in reports if report.name in _WITH_A_VERIFIER]
    return asyncio.run(
        _measured(options, chosen, trials, None if model is None else Watched(model))
    )


def _model(options: argparse.Namespace) -> Verifier | None:
    """Return the selected or detected model verifier, or None to use only rules."""
    if options.provider == "none":
        return None
    if options.provider or options.model or options.base_url:
        return LLMVerifier(
            provider=options.provider, model=options.model, base_url=options.base_url
        )
    return detect(os.environ)


class Watched(Verifier):
    """A verifier wrapper that aborts the measurement on the first permanent provider error.

    Examples are an invalid key, an unknown model and exhausted credit.
    """

    def __init__(self, inner: Verifier) -> None:
        self._inner = inner
        self._failure: asyncio.Future[str] | None = None

    @property
    def name(self) -> str:
        return self._inner.name

    @property
    def identity(self) -> str:
        return self._inner.identity

    async def verify(self, request: VerifyInput) -> VerificationResult:
        verdict = await self._inner.verify(request)
        failure = verdict.failure
        if (
            verdict.kind is VerdictKind.FAULT
            and failure is not None
            and failure.kind.advice is Advice.FIX
        ):
            self._give_up(verdict)
        return verdict

    def _give_up(self, verdict: VerificationResult) -> None:
        if self._failure is not None and not self._failure.done():
            self._failure.set_result(_error_message(verdict))

    async def unless_unavailable(self, work: Awaitable[T]) -> T:
        """Await `work`, or cancel it and raise VerifierUnavailable if the model fails first."""
        self._failure = asyncio.get_running_loop().create_future()
        measuring = asyncio.ensure_future(work)
        both: set[asyncio.Future[Any]] = {measuring, self._failure}
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        if not self._failure.done():
            return await measuring
        measuring.cancel()
        await asyncio.gather(measuring, return_exceptions=True)
        raise VerifierUnavailable(f"{self.name} is unavailable: {self._failure.result()}")

    async def check_connection(self) -> None:
        """Verify one text first, so that an unreachable host is reported immediately."""
        for number in range(_FIRST_TRIES):
            verdict = await ask(self, request_of(key_of(0), number, ErrorType.NONE))
            if verdict.kind is not VerdictKind.FAULT:
                return
            await asyncio.sleep(_PAUSE_S)
        self._give_up(verdict)


def _error_message(verdict: VerificationResult) -> str:
    """Return the provider's error message.

    A rejected key grants no access, so it is shown to help the user spot a typo.
    """
    failure = verdict.failure
    if failure is None:
        return verdict.reasoning
    text = failure.message or verdict.reasoning
    refused = (
        secrets_of(failure.source.partition(":")[0], os.environ)
        if failure.kind is FaultKind.AUTH
        else ()
    )
    return text.replace("[key]", refused[0]) if len(refused) == 1 else text


async def _measured(
    options: argparse.Namespace, reports: Sequence[Report], trials: int, model: Watched | None
) -> int:
    rules = RulesVerifier()
    if model is None:
        return await _measure_all(options, reports, trials, [rules], TieredVerifier(l1=rules))
    await model.unless_unavailable(model.check_connection())
    return await model.unless_unavailable(
        _measure_all(options, reports, trials, [rules, model], TieredVerifier(l1=rules, l2=model))
    )


async def _measure_all(
    options: argparse.Namespace,
    reports: Sequence[Report],
    trials: int,
    verifiers: Sequence[Verifier],
    verifier: Verifier,
) -> int:
    steps = sum(cell.scenario.n_steps for report in reports for cell in report.cells)
    calls = options.confusion_samples * (len(CLASSES) + 1) + steps * trials * 5 // 4
    names = ", then ".join(judge.name for judge in verifiers)
    print(
        paragraph(
            f"{names}: {trials:,} trials per case, seed {options.seed}; about {calls:,} verdicts"
        )
    )
    confusions = [
        await confusion_of(item, options.confusion_samples, options.seed) for item in verifiers
    ]
    for confusion in confusions:
        print(confusion.text(options.confusion_samples))
    print(f"\n{OUTCOMES}")
    found: list[tuple[Report, list[Result]]] = []
    for report in reports:
        results = [
            await _result(cell, verifier, trials, options.seed, confusions[-1])
            for cell in report.cells
        ]
        description = (
            "These trials use the real verifier. The formulas use its accuracy on the texts above."
        )
        print(report_text(replace(report, what=description), results))
        found.append((report, results))
    if options.json:
        options.json.write_bytes(_json(verifier, confusions, found, trials, options.seed))
        print(f"results: {options.json}")
    return 0


async def _result(
    cell: Cell, verifier: Verifier, trials: int, seed: int, confusion: Confusion
) -> Result:
    with progress_on(cell.label) as progress:
        counts = await live_counts(
            cell.scenario, verifier, seed=seed, trials=trials, progress=progress
        )
    recall, fpr = (
        confusion.recall_under(cell.scenario.fault.error_dist),
        confusion.false_positives.value,
    )
    if fpr is None or math.isnan(recall):
        return Result(cell, counts, ())
    return Result(cell, counts, predictions_of(replace(cell.scenario, recall=recall, fpr=fpr)))


def _json(
    verifier: Verifier,
    confusions: Sequence[Confusion],
    found: Sequence[tuple[Report, list[Result]]],
    trials: int,
    seed: int,
) -> bytes:
    document = {
        "program": "python -m benchmarks --live",
        "version": 2,
        "verifier": verifier.identity,
        "seed": seed,
        "trials": trials,
        "confusions": [
            {
                "verifier": confusion.verifier,
                "verdicts": confusion.verdicts,
                "tokens": confusion.cost.tokens,
                "usd": confusion.cost.usd,
            }
            for confusion in confusions
        ],
        "reports": [
            {
                "name": report.name,
                "cells": [{"at": result.cell.at, "counts": result.counts} for result in results],
            }
            for report, results in found
        ],
    }
    return msgspec.json.format(msgspec.json.encode(document), indent=2) + b"\n"


@dataclass
class Confusion:
    """A confusion matrix that counts a verifier's verdicts by true error type.

    A verdict is an error type, NONE for a pass, "abstain" or "fault".
    """

    name: str
    verifier: str
    verdicts: dict[str, dict[str, int]] = field(default_factory=dict)
    cost: Cost = FREE

    def _totals(self, kind: ErrorType) -> tuple[int, int]:
        """Count the rejections and all verdicts for an error type, ignoring undecided ones."""
        row = self.verdicts.get(kind.value, {})
        judged = sum(count for verdict, count in row.items() if verdict not in _NO_VERDICT)
        return judged - row.get(ErrorType.NONE.value, 0), judged

    def recall_under(self, shares: Mapping[ErrorType, float]) -> float:
        """Return the recall for a mix of error types, or NaN if a type has no verdicts."""
        recalls = [(part, self.recall_of(kind).value) for kind, part in shares.items() if part]
        return sum(math.nan if recall is None else part * recall for part, recall in recalls)

    @property
    def false_positives(self) -> Estimate:
        """The share of correct outputs that were rejected."""
        return self.recall_of(ErrorType.NONE)

    def recall_of(self, kind: ErrorType) -> Estimate:
        """Return the share of outputs with this error type that were rejected."""
        return Proportion(*self._totals(kind)).estimate

    def named(self, kind: ErrorType) -> float:
        """Return the share of rejections for an error type that identified the type correctly."""
        rejected, _ = self._totals(kind)
        return self.verdicts[kind.value].get(kind.value, 0) / rejected if rejected else float("nan")

    def text(self, samples: int) -> str:
        """Format the confusion matrix as a table."""
        rows = []
        for kind in (*CLASSES, ErrorType.NONE):
            row, is_right = self.verdicts.get(kind.value, {}), kind is ErrorType.NONE
            silent = sum(row.get(verdict, 0) for verdict in _NO_VERDICT)
            name = "(right)" if is_right else kind.value
            rows.append(
                (
                    name,
                    share(self.recall_of(kind)),
                    "" if is_right else percent(self.named(kind)),
                    str(silent or ""),
                )
            )
        cost = "price unknown" if self.cost.usd is None else f"{self.cost.usd:.4f} USD"
        paid = f"{self.cost.tokens:,} tokens, {cost}" if self.cost.tokens else "free"
        title = f"Verdicts of {self.name} on known errors"[:WIDTH]
        description = f"{samples} outputs per error type; {paid}."
        return (
            f"{heading(title, description)}\n"
            f"{table(('error type', 'rejected', 'type correct', 'no verdict'), rows)}"
        )


async def confusion_of(verifier: Verifier, samples: int, seed: int) -> Confusion:
    """Verify `samples` outputs of each error type and as many correct ones, and count verdicts."""
    key, slots = key_of(seed), asyncio.Semaphore(_CONCURRENCY)
    found = Confusion(
        verifier.name, verifier.identity, {kind.value: {} for kind in (*CLASSES, ErrorType.NONE)}
    )

    async def judge(kind: ErrorType, number: int) -> None:
        async with slots:
            verdict = await ask(verifier, request_of(key, number, kind))
        assert verdict.kind is not None
        category = (
            verdict.kind.value if verdict.kind.value in _NO_VERDICT else verdict.error_type.value
        )
        row = found.verdicts[kind.value]
        row[category] = row.get(category, 0) + 1
        found.cost = found.cost + verdict.cost

    await asyncio.gather(
        *(judge(kind, number) for kind in (*CLASSES, ErrorType.NONE) for number in range(samples))
    )
    return found


async def live_counts(
    scenario: Scenario,
    verifier: Verifier,
    *,
    seed: int,
    trials: int,
    progress: Callable[[int, int], None] = lambda made, total: None,  # noqa: ARG005
) -> Counts:
    """Run trials with simulated agents and a real verifier, and return their counts.

    The scenario's settings for simulated verifiers are ignored.

    Raises:
        InvalidConfig: The scenario has upstream faults, which require flaws that the verifier
            cannot see.
    """
    if scenario.fault.upstream:
        raise InvalidConfig(
            "upstream must be 0 with a real verifier, because only a simulated verifier can be "
            "guaranteed to miss the hidden flaw."
        )
    model = TrialModel(scenario, seed)
    slots = asyncio.Semaphore(_CONCURRENCY)
    parts: list[Counts] = []
    steps = [
        Step(f"step-{number}", _agent(model, number), goal=goal_of(number))
        for number in range(scenario.n_steps)
    ]
    sandbox = sandbox_of(scenario, Pipeline(steps, name="faulty-agents"), verifier)

    async def run(trial: int) -> None:
        async with slots:
            result = (await sandbox.measure(task_of(model.key, trial, f"live-{trial}"))).result
        parts.append(_counts(model, trial, result))
        progress(len(parts), trials)

    await asyncio.gather(*map(run, range(trials)))
    return added(parts)


def _agent(model: TrialModel, step: int) -> Callable[[StepContext], Awaitable[str]]:
    async def answer(ctx: StepContext) -> str:
        trial = int(ctx.task.inputs["trial"])
        made_at = model.made_at(trial, step, ctx.attempt)
        is_right = model.output(trial, step, made_at) is Kind.RIGHT
        return text_of(
            model.key,
            trial,
            step,
            made_at,
            ErrorType.NONE
            if is_right
            else model.error_class(model.draw_index(trial, step, made_at)),
        )

    return answer


def _counts(model: TrialModel, trial: int, result: RunResult) -> Counts:
    """Return the counts for one run, comparing its outputs with the correct texts."""
    is_right = result.success and all(
        step.output
        in {
            text_of(model.key, trial, index, attempt, ErrorType.NONE)
            for attempt in range(step.attempts)
        }
        for index, step in enumerate(result.steps)
    )
    outcome = (
        SUCCESS
        if is_right
        else SILENT
        if result.success
        else PARKED
        if result.status == "waiting"
        else CAUGHT
    )
    generations = sum(step.attempts for step in result.steps)
    ended = TrialResult(outcome, generations, generations, 0)
    return count_of(ended, model.right_unprotected(trial)) | {"tokens": result.cost.tokens}
