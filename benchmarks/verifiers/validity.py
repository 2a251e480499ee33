"""Compares the share of injected faults that a check stops with its share of real errors."""

import asyncio
import gzip
import json
import random
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import fmean
from typing import Any

import click

from agentraft_ray import GuardTrace, Step, StepContext, Task, Verifier
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation import FAULTS, NOT_APPLICABLE, FaultContext, evaluate
from agentraft_ray.evaluation._faults.parts import leaves_of
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier import FaithfulnessVerifier, GroundingVerifier, LabelledCase
from benchmarks.consensus import answers
from benchmarks.consensus.labels import canonical_text
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import paragraph, table
from benchmarks.verifiers.actions.chats import Chat, read_chats
from benchmarks.verifiers.outputs import Row, is_tuning, load_rows
from examples.airline_guard import guard

_Check = Callable[[TracedCall, Sequence[TracedCall]], Awaitable[bool]]

_REPLAYED, _DRAWS, _LENDERS = 30, 300, 3
_ANSWER_KEYS = {"gsm8k": answers.number, "math": answers.number, "crux": answers.literal}
_RECORD_SETS = ("rows", "pages", "papers", "topics", "technology")
_LEGEND = (
    "The share of the default faults and of the real errors that each check stops. '30 real' is "
    "the mean error, in points, with which 30 real errors predict the share in other documents."
)


@dataclass
class Validity:
    """The results of one check on injected faults and on real errors."""

    check: str
    data: str
    injected: list[bool] = field(default_factory=list)
    real: list[tuple[str, bool]] = field(default_factory=list)

    def prediction_error(self) -> float | None:
        """Return the mean error of a small sample, or None if too few other errors remain."""
        chance, errors = random.Random(0), []
        for _ in range(_DRAWS if len(self.real) > _REPLAYED else 0):
            groups, stops = zip(*chance.sample(self.real, _REPLAYED), strict=True)
            others = [is_stopped for group, is_stopped in self.real if group not in groups]
            if len(others) >= _REPLAYED / 2:
                errors.append(abs(fmean(stops) - fmean(others)))
        return fmean(errors) if len(errors) > _DRAWS / 2 else None

    def cells(self) -> list[str]:
        """Return a row of the table."""
        error = self.prediction_error()
        shares = (
            f"{fmean(stops):.0%} of {len(stops)}" if stops else "-"
            for stops in (self.injected, [is_stopped for _, is_stopped in self.real])
        )
        return [self.check, self.data, *shares, "-" if error is None else f"{100 * error:.1f}"]


def _changed(value: Any, context: FaultContext) -> Iterator[Any]:
    for fault in FAULTS.values():
        if (
            fault.change
            and context.site in fault.sites
            and (found := fault.apply(value, context)) is not NOT_APPLICABLE
        ):
            yield found


async def _breaks_policy(call: TracedCall, before: Sequence[TracedCall]) -> bool:
    return not all(verdict.passed for verdict in await guard.check(GuardTrace(call, tuple(before))))


async def _has_unknown_id(call: TracedCall, before: Sequence[TracedCall]) -> bool:
    seen = json.dumps([it.arguments if it.kind == "model" else it.result for it in before])
    return any(
        re.fullmatch(r"(?=.*\d)[#\w]{6,}|[A-Z]{6,}", value) and value.lstrip("#") not in seen
        for values in leaves_of(dict(call.arguments)).values()
        for value in values
        if isinstance(value, str)
    )


def _writes(chat: Chat) -> Iterator[tuple[TracedCall, Sequence[TracedCall], bool]]:
    """Yield each write with the calls before it, and whether the corrected labels call it wrong."""
    wrong = {at for key in ("wrong_calls", "retracted_calls") for at in chat.record.get(key) or ()}
    tools = (at for at, call in enumerate(chat.calls) if call.kind != "model")
    for number, at in enumerate(tools):
        if (call := chat.calls[at]).kind == "effect" and call.status == "succeeded":
            yield call, chat.calls[:at], number in wrong


async def _of_guard(found: Validity, blocks: _Check, chats: Sequence[Chat]) -> Validity:
    """Apply the faults as a trial does. A guard never sees an omitted action, so none is made."""
    chance = random.Random(0)
    for chat in chats:
        lent = [it for other in chance.choices(chats, k=_LENDERS) for it, *_ in _writes(other)]
        for call, before, is_wrong in _writes(chat):
            is_blocked, arguments = await blocks(call, before), dict(call.arguments)
            if is_wrong:
                found.real.append((chat.record["group"], is_blocked))
            if is_wrong or is_blocked:
                continue
            context = FaultContext(
                random=chance,
                site="effect",
                others=[dict(it.arguments) for it in lent if it.name == call.name],
                seen=[it.result for it in before if it.kind == "tool"],
            )
            for extra in _changed(arguments, context):
                found.injected.append(await blocks(replace(call, arguments=extra), [*before, call]))
            for name in leaves_of(arguments):
                for other in _changed(
                    arguments, replace(context, site="effect_arguments", argument=name)
                ):
                    found.injected.append(await blocks(replace(call, arguments=other), before))
    return found


async def _of_verifier(verifier: Verifier, rows: Sequence[Row], limit: int) -> Validity:
    """Run an evaluation that injects faults into right outputs, and replays the wrong ones."""
    right, name = {row.group: row for row in rows if not row.wrong}, rows[0].set

    async def answer(ctx: StepContext) -> Any:
        return right[ctx.task.id].output

    report = await evaluate(
        Step(name, answer),
        [Task(row.goal, row.sources, row.group) for row in right.values()][:limit],
        errors=[
            LabelledCase.of(
                it.output, "HALLUCINATION", goal=it.goal, inputs=it.sources, group=it.group
            )
            for it in rows
            if it.wrong
        ],
        mode="detect",
        verifier=verifier,
        max_retries=0,
        max_concurrency=1,
    )
    return Validity(
        verifier.name,
        name,
        [it.verified.outcome == "detected" for it in report.evaluation.trials],
        [(it.task_id, it.run.outcome == "detected") for it in report.evaluation.real_errors],
    )


def _of_voter(path: Path, key: Callable[[Any, Task], object], limit: int) -> Validity:
    """Change the first voter's output. A fault counts only if it changes the answer."""
    rows = [json.loads(line) for line in gzip.decompress(path.read_bytes()).splitlines()]
    found, chance, task = (
        Validity("second voter", path.name.partition(".")[0]),
        random.Random(0),
        Task(""),
    )
    for number, row in enumerate(rows):
        first, second = (key(sample["output"], task) for sample in row["samples"][:2])
        if row["samples"][0]["wrong"]:
            found.real.append((str(number), first != second))
        elif number < limit:
            others = [it["samples"][0]["output"] for it in chance.choices(rows, k=_LENDERS)]
            context = FaultContext(
                random=chance, others=others, seen=[row.get("goal"), row.get("inputs")]
            )
            keys = (key(it, task) for it in _changed(row["samples"][0]["output"], context))
            found.injected += [it != second for it in keys if it != first]
    return found


def _measured(data: Path, limit: int) -> Iterator[Validity]:
    for name, check, domain in (
        ("known ids", _has_unknown_id, "retail"),
        ("known ids", _has_unknown_id, "airline"),
        ("airline guard", _breaks_policy, "airline"),
    ):
        paths = sorted(data.glob(f"trajectories/*{domain}.jsonl*"))
        if chats := [it for path in paths for it in read_chats(path) if isinstance(it, Chat)]:
            yield asyncio.run(_of_guard(Validity(name, domain), check, chats))
    rows = load_rows(data / "outputs") if (data / "outputs").is_dir() else []
    rows = [row for row in rows if not is_tuning(row.group)]
    for verifier in (GroundingVerifier, FaithfulnessVerifier):
        for name in sorted({row.set for row in rows}):
            yield asyncio.run(
                _of_verifier(verifier(), [it for it in rows if it.set == name], limit)
            )
    for name, key in _ANSWER_KEYS.items():
        yield from (_of_voter(path, key, limit) for path in data.glob(f"samples/{name}.jsonl.gz"))
    for name in _RECORD_SETS:
        for path in data.glob(f"records/{name}.jsonl.gz"):
            yield _of_voter(path, lambda output, _task: canonical_text(output), limit)


@benchmark(quick={"max_rows": 5}, is_timed=False)
@click.option("--data", type=options.FOLDER, required=True, help="The folder of all sets.")
@click.option("--max-rows", type=options.COUNT, default=40, help="Outputs of each set to corrupt.")
def main(data: Path, max_rows: int) -> Results:
    """Measure guards, verifiers and a vote on injected faults and on real errors.

    --data holds the folders `trajectories` in the format of `verifiers actions`, `outputs` in that
    of `verifiers`, and `samples` and `records` in those of `consensus`.
    """
    if not (found := list(_measured(data, max_rows))):
        raise InvalidConfig(
            f"--data must contain trajectories, outputs, samples or records, got {data}."
        )
    print(paragraph(_LEGEND))
    print(table(("check", "data", "injected", "real", "30 real"), [it.cells() for it in found]))
    return Results({"checks": found})
