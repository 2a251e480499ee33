"""`--live`: measure a real verifier on known errors, and use it in place of the simulated one."""

import asyncio
import math
import os
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from agentraft_ray import LLMVerifier, RulesVerifier, TieredVerifier, Verifier
from agentraft_ray._providers import secrets_of
from agentraft_ray._util.intervals import Estimate, Proportion
from agentraft_ray.errors import ErrorType, VerifierUnavailable
from agentraft_ray.taxonomy import FREE, Advice, Cost, FaultKind, VerdictKind, VerificationResult
from agentraft_ray.verifier import VerifyInput
from agentraft_ray.verifier._calling import ask
from agentraft_ray.verifier.llm import detect
from benchmarks.faults.formulas import predictions_of
from benchmarks.faults.live_trials import CONCURRENCY, live_counts
from benchmarks.faults.reports import OUTCOMES, Cell, Report, Result, report_text
from benchmarks.faults.scenario import key_of
from benchmarks.faults.texts import CLASSES, request_of
from benchmarks.harness.terminal import (
    WIDTH,
    heading,
    paragraph,
    percent,
    progress_on,
    share,
    table,
)

LIVE_REPORTS = ("headline", "length")  # The other reports vary the simulated verifier.
_FIRST_TRIES, _PAUSE_S = 3, 1.0
_NO_VERDICT = (VerdictKind.ABSTAIN.value, VerdictKind.FAULT.value)


async def run_live(
    model: Verifier | None, reports: Sequence[Report], *, trials: int, samples: int, seed: int
) -> dict[str, object]:
    """Measure the rules and a model, print the tables, and return the entries of the results file.

    Raises:
        VerifierUnavailable: The model cannot verify outputs. The error includes the provider's
            message.
    """
    rules, measure = RulesVerifier(), partial(_measure_all, reports, trials, samples, seed)
    if model is None:
        return await measure([rules], TieredVerifier(l1=rules))
    watched = Watched(model)
    await watched.unless_unavailable(watched.check_connection())
    return await watched.unless_unavailable(
        measure([rules, watched], TieredVerifier(l1=rules, l2=watched))
    )


def model_verifier(
    provider: str | None, model: str | None, base_url: str | None
) -> Verifier | None:
    """Return the selected or detected model verifier, or None to use only rules."""
    if provider == "none":
        return None
    if provider or model or base_url:
        return LLMVerifier(provider=provider, model=model, base_url=base_url)
    return detect(os.environ)


class Watched(Verifier):
    """A verifier wrapper that aborts the measurement on the first permanent provider error.

    Examples are an invalid key, an unknown model and exhausted credit.
    """

    is_judge = True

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

    async def unless_unavailable[T](self, work: Awaitable[T]) -> T:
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


async def _measure_all(
    reports: Sequence[Report],
    trials: int,
    samples: int,
    seed: int,
    verifiers: Sequence[Verifier],
    verifier: Verifier,
) -> dict[str, object]:
    # A real verifier has its own recall.
    reports = [
        replace(it, cells=tuple(cell for cell in it.cells if "recall" not in cell.at))
        for it in reports
    ]
    steps = sum(cell.scenario.n_steps for report in reports for cell in report.cells)
    calls = samples * (len(CLASSES) + 1) + steps * trials * 5 // 4
    names = ", then ".join(judge.name for judge in verifiers)
    print(paragraph(f"{names}: {trials:,} trials per case, seed {seed}; about {calls:,} verdicts"))
    confusions = [await confusion_of(item, samples, seed) for item in verifiers]
    for confusion in confusions:
        print(confusion.text(samples))
    print(f"\n{OUTCOMES}")
    found: list[tuple[Report, list[Result]]] = []
    for report in reports:
        results = [
            await _result(cell, verifier, trials, seed, confusions[-1]) for cell in report.cells
        ]
        description = (
            "These trials use the real verifier. The formulas use its accuracy on the texts above."
        )
        print(report_text(replace(report, what=description), results))
        found.append((report, results))
    return _document(verifier, confusions, found, trials, seed)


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


def _document(
    verifier: Verifier,
    confusions: Sequence[Confusion],
    found: Sequence[tuple[Report, list[Result]]],
    trials: int,
    seed: int,
) -> dict[str, object]:
    return {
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
    key, slots = key_of(seed), asyncio.Semaphore(CONCURRENCY)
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
