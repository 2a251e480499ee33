"""The "refunds" chaos plan, in which many tickets refund a few orders while workers are killed.

The payment service is a file per order, and enforces nothing. Its lines are the oracle.
"""

import asyncio
import contextlib
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from agentraft_ray import (
    Coordinator,
    Guard,
    GuardTrace,
    Pipeline,
    RulesVerifier,
    Step,
    StepContext,
    Task,
    wrap,
)
from agentraft_ray.errors import ActionBlocked
from benchmarks.chaos.cascade import Execution, peak_concurrency
from benchmarks.chaos.deployment import deployment
from benchmarks.harness.results import Results

_TICKETS_PER_ORDER, _REFUNDS_PER_ORDER = 25, 20
_PAYMENT_S = 0.1
_MOMENTS = ("before paying", "after paying", "in the rule")

guard = Guard()


def _payments(order: str) -> list[Execution]:
    rows = map(str.split, Path(order).read_text().splitlines())
    return [(float(began), float(ended), ticket) for began, ended, ticket in rows]


def _die_if_planned(order: str, moment: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        Path(f"{order} {len(_payments(order))} {moment}.kill").unlink()
        os.kill(os.getpid(), signal.SIGKILL)


@guard.effect(entity="order")
def _refund(order: str, ticket: str) -> None:
    began = time.time()
    time.sleep(_PAYMENT_S)
    _die_if_planned(order, "before paying")
    with Path(order).open("a") as file:
        file.write(f"{began} {time.time()} {ticket}\n")
    _die_if_planned(order, "after paying")


@guard.before(_refund)
async def _within_total(trace: GuardTrace, order: str) -> bool:
    _die_if_planned(order, "in the rule")
    return len(await trace.read(_payments, order)) < _REFUNDS_PER_ORDER


def _support(ctx: StepContext) -> str:
    try:
        _refund(ctx.task.inputs["order"], ctx.run_id)
    except ActionBlocked:
        return "declined"
    return "refunded"


PIPELINE = Pipeline([Step("support", _support)], name="refunds")


def play(
    directory: Path, *, runs: int, kills: int, seed: int, log: Callable[[str], None]
) -> Results:
    """Run the tickets with two coordinators and two workers, and check the payments."""
    directory.mkdir(parents=True, exist_ok=True)
    orders = [str(directory / f"order-{n}") for n in range(max(2, runs // _TICKETS_PER_ORDER))]
    rng = random.Random(seed)
    for order in orders:
        Path(order).touch()
    for kill in range(kills):
        count, moment = 1 + kill * (_REFUNDS_PER_ORDER - 1) // kills, _MOMENTS[kill % len(_MOMENTS)]
        Path(f"{rng.choice(orders)} {count} {moment}.kill").touch()
    tickets = {f"ticket-{n}": order for n, order in enumerate(orders * _TICKETS_PER_ORDER)}
    with deployment("refunds", directory / "data") as cluster:
        coordinator = wrap(PIPELINE, cluster=cluster, verifier=RulesVerifier(), max_retries=kills)
        outputs, answers = asyncio.run(_run_tickets(coordinator, tickets, kills))
    by_order = [_payments(order) for order in orders]
    payments = [payment for order in by_order for payment in order]
    figures = {
        "tickets": len(tickets),
        "orders": len(orders),
        "workers killed": kills - len(list(directory.glob("*.kill"))),
        **{f"unknown effects answered {answer}": count for answer, count in answers.items()},
        **Counter(outputs.values()),
        "most refunds of one order": max(map(len, by_order)),
        "most concurrent refunds of one order": max(map(peak_concurrency, by_order)),
        "most concurrent refunds": peak_concurrency(payments),
    }
    log("\n".join(f"{name}: {value}" for name, value in figures.items()))
    refunded = [ticket for ticket, output in outputs.items() if output == "refunded"]
    checks = {
        "an order was not refunded exactly": set(map(len, by_order)) == {_REFUNDS_PER_ORDER},
        "results differ from payments": sorted(refunded) == sorted(item[2] for item in payments),
        "a run did not succeed": set(outputs.values()) <= {"refunded", "declined"},
        "refunds of one order overlapped": figures["most concurrent refunds of one order"] == 1,
        "no refunds ran in parallel": figures["most concurrent refunds"] > 1,
    }
    return Results(figures, [failure for failure, holds in checks.items() if not holds])


async def _run_tickets(
    coordinator: Coordinator, tickets: dict[str, str], kills: int
) -> tuple[dict[str, str], Counter[str]]:
    """Submit the tickets, and answer their questions truthfully. No run is resumed by hand."""
    outputs, answers = dict.fromkeys(tickets, "unfinished"), dict[tuple[str, str], str]()
    async with coordinator:
        for ticket, order in tickets.items():
            await coordinator.submit(Task("Refund", {"order": order}, id=ticket))
        until, unfinished = time.monotonic() + 120 + 60 * kills, list(tickets)
        while unfinished and time.monotonic() < until:
            await asyncio.sleep(1)
            for ticket in list(unfinished):
                result = await coordinator.result(ticket)
                if result.status not in ("running", "waiting"):
                    outputs[ticket] = str(result.output or result.error)
                    unfinished.remove(ticket)
                elif any(wait.kind == "answer" for wait in result.waits):
                    view = await coordinator.connection.call(coordinator.client.view(ticket))
                    for question in {wait.id for wait in view.waits if wait.about == "question"}:
                        if (ticket, question) not in answers:
                            is_paid = any(item[2] == ticket for item in _payments(tickets[ticket]))
                            answer = answers[ticket, question] = "yes" if is_paid else "no"
                            await coordinator.answer(ticket, answer, question=question)
    return outputs, Counter(answers.values())
