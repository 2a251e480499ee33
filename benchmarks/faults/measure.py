"""Runs trials through the real protocol and counts them, in one process or several: one scenario with the layer and without it.

Counts are whole numbers that add up in any order, so they depend on the scenario, the seed and the number of trials alone.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import multiprocessing
import signal
from collections.abc import Callable, Iterable, Sequence
from concurrent import futures
from dataclasses import dataclass, replace
from typing import NamedTuple

from agentraft_ray._protocol.machine import RunMachine
from agentraft_ray._protocol.messages import AnyEvent, RunStep, StepReturned, Tick, VerdictReturned, Verify
from agentraft_ray._protocol.plan import PlanSpec, Policies, StepSpec, fingerprint_of
from agentraft_ray._protocol.records import OwnerClaimed, Record, RunAdmitted, TaskRecord, encode_record
from agentraft_ray._protocol.state import RunState, fold
from agentraft_ray.errors import ErrorType
from agentraft_ray.taxonomy import Cost, VerificationResult
from agentraft_ray.verifier.base import Verifier
from benchmarks.faults.scenario import OUTPUTS, TRIALS_MAX, TRUTH, VERIFIERS_MAX, Kind, Scenario, TrialModel, check_count

__all__ = [
    "CAUGHT",
    "PARKED",
    "SILENT",
    "SUCCESS",
    "Aggregate",
    "Comparison",
    "Counts",
    "Disagreement",
    "Engine",
    "TrialHost",
    "TrialResult",
    "added",
    "comparison_of",
    "core_counts",
    "count_of",
    "evaluate",
    "measure",
    "verdict_of",
]

# A trial through the real protocol: one run of `RunMachine`, driven by the leanest host there can be.
#
# The host keeps the machine's one rule (append, then act; the log is a list, or nothing) and answers at once: agents and verifiers are the
# draws of a `TrialModel`. What was shipped is read from the run's folded log by digests, never from what the host believes.

SUCCESS, SILENT, CAUGHT, PARKED = range(4)  # PARKED waits for a person: nothing was shipped either
OWNER = "simulated-owner"
_NAME = "panel"
_RIGHT, _WRONG = Kind.RIGHT, Kind.WRONG
_GENERATED = Cost(1, 0.0, 0.0)  # generations are booked as tokens, verdicts as seconds: the run's own log then counts both
_CLAIMED = OwnerClaimed(1, OWNER, 0.0)


class TrialResult(NamedTuple):
    """How a trial ended: an outcome's number, and what it took."""

    outcome: int
    generations: int
    verdicts: int
    rollbacks: int


_PASSES = [VerificationResult.ok(verifier=_NAME, cost=Cost(0, 0.0, float(asked))) for asked in range(VERIFIERS_MAX + 1)]
_REJECTIONS: dict[ErrorType, list[VerificationResult]] = {
    kind: [VerificationResult.fail(kind, verifier=_NAME, cost=Cost(0, 0.0, float(asked))) for asked in range(VERIFIERS_MAX + 1)]
    for kind in ErrorType
    if kind is not ErrorType.NONE
}


def verdict_of(model: TrialModel, place: int, is_wrong: bool) -> VerificationResult:
    """The panel's verdict about an output; a false alarm says GOAL_DRIFT."""
    is_rejected, asked = model.verdict(place, is_wrong)
    if not is_rejected:
        return _PASSES[asked]
    return _REJECTIONS[model.error_class(place) if is_wrong else ErrorType.GOAL_DRIFT][asked]


class TrialHost:
    """Runs the trials of one model. `log`, where it is given, gets every record of the run as it is stored."""

    def __init__(self, model: TrialModel) -> None:
        scenario = model.scenario
        policies = Policies(
            verifier=_NAME,
            max_rollback_depth=scenario.max_rollback_depth if scenario.fault.upstream else 0,
            max_rollbacks=scenario.max_rollbacks,
            verifier_retry_delay_s=0.0,
        )
        self._model = model
        self._spec = PlanSpec("trial", (StepSpec("step", (), max_retries=scenario.max_retries),), scenario.n_steps, policies)
        self._is_plain = not scenario.fault.upstream
        self.state: RunState | None = None  # of the run that was last

    def run(self, trial: int, log: list[bytes] | None = None) -> TrialResult:
        """One trial from its admission to its end."""
        machine, model, is_plain = admitted(f"trial-{trial}", self._spec, log), self._model, self._is_plain
        while True:
            ready = machine.take_ready()
            if ready is None:
                if machine.idle:
                    break
                machine.feed(Tick(), machine.wake_at or 0.0)
                continue
            if log is not None:
                log.extend(ready.records)
            for command in ready.commands:
                if type(command) is RunStep:
                    step, attempt = command.step, command.attempt
                    made_at = model.made_at(trial, step, attempt)
                    kind = model.output(trial, step, made_at, not is_plain and self._is_spoilt(machine.state, step))
                    machine.feed(StepReturned(command.call, OUTPUTS[kind][made_at], _GENERATED), machine.now)
                elif type(command) is Verify:
                    machine.feed(self._judge(machine, trial, command), machine.now)
        return self._result(machine)

    def _is_spoilt(self, state: RunState, step: int) -> bool:
        source = self._model.source_of(step)
        return source is not None and TRUTH[state.output_digest(source)] is Kind.FLAWED

    def _judge(self, machine: RunMachine, trial: int, command: Verify) -> AnyEvent:
        model = self._model
        place = model.place(trial, command.step, command.attempt)
        if command.output is None:
            return self._judge_suspect(machine, place, command)
        if command.previous:  # the step insists on an output that was rejected, and there is no other mechanism to ask
            return VerdictReturned(command.call, None)
        verdict = verdict_of(model, place, TRUTH[command.output.digest] >= _WRONG)
        source = None if self._is_plain else model.source_of(command.step)
        if source is not None and not verdict.passed and model.blames(place, self._is_spoilt(machine.state, command.step)):
            verdict = replace(verdict, blame=machine.plan.name(source))
        return VerdictReturned(command.call, verdict)

    def _judge_suspect(self, machine: RunMachine, place: int, command: Verify) -> AnyEvent:
        is_bad = TRUTH[machine.state.output_digest(command.step)] is not _RIGHT
        falls = self._model.falls(place, is_bad)
        return VerdictReturned(command.call, _REJECTIONS[ErrorType.CONTRADICTION][1] if falls else _PASSES[1])

    def _result(self, machine: RunMachine) -> TrialResult:
        self.state = state = machine.state
        return TrialResult(outcome_of(state), state.cost.tokens, int(state.cost.seconds), state.rollbacks)


def admitted(run: str, spec: PlanSpec, log: list[bytes] | None = None) -> RunMachine:
    """The machine of a run that was admitted and claimed just now."""
    state = RunState(run)
    first: Record = RunAdmitted(run, TaskRecord("simulated", b"\x80", run), spec, fingerprint_of(spec), 0.0)
    for record in (first, _CLAIMED):
        stored = encode_record(record)
        state.apply(record, stored)
        if log is not None:
            log.append(stored)
    machine = RunMachine(state, listening=False)
    machine.start(0.0)
    return machine


def outcome_of(state: RunState) -> int:
    """How a run ended, by what its log holds."""
    if state.finished is None:
        return PARKED
    if state.finished.outcome != "succeeded":
        return CAUGHT
    is_right = all(TRUTH[state.output_digest(step)] is _RIGHT for step in range(state.plan.size))
    return SUCCESS if is_right else SILENT


Counts = dict[str, int]
"""By name. `trials` is what shares and means are over; `x_sq` is the sum of squares of `x`, a number per trial."""

Engine = Callable[[Scenario, int, int, int], Counts]
"""Makes the trials of (scenario, seed) from a number up to another."""

Progress = Callable[[int, int], None]

_BATCH = 500


class Disagreement(RuntimeError):
    """A run's log does not fold to the state that the run was in."""


def core_counts(scenario: Scenario, seed: int, start: int, stop: int) -> Counts:
    """Trials through the real protocol. The log of the first is folded again, and must lead to the state that its run was in."""
    model, log = TrialModel(scenario, seed), list[bytes]()
    host = TrialHost(model)
    counts = [count_of(host.run(start, log), model.right_unprotected(start))]
    run_id = f"trial-{start}"
    if fold(run_id, log) != host.state:
        raise Disagreement(f"{run_id} of seed {seed}, {scenario}: the fold of its log is not the state that the run was in")
    counts += (count_of(host.run(trial), model.right_unprotected(trial)) for trial in range(start + 1, stop))
    return added(counts)


def count_of(trial: TrialResult, was_right: bool) -> Counts:
    """One trial as counts; `was_right`: so is what the same pipeline ships without protection."""
    is_right = trial.outcome == SUCCESS
    return {
        "trials": 1,
        "success": int(is_right),
        "silent_corruption": int(trial.outcome == SILENT),
        "caught_failure": int(trial.outcome in {CAUGHT, PARKED}),
        "parked": int(trial.outcome == PARKED),
        "baseline_success": int(was_right),
        "rescued": int(is_right and not was_right),
        "harmed": int(was_right and not is_right),
        "generations": trial.generations,
        "generations_sq": trial.generations**2,
        "verdicts": trial.verdicts,
        "verdicts_sq": trial.verdicts**2,
        "rollbacks": trial.rollbacks,
        "rollbacks_sq": trial.rollbacks**2,
    }


def added(parts: Iterable[Counts]) -> Counts:
    """The sum of counts; empty for none."""
    total: Counts = {}
    for part in parts:
        for name, value in part.items():
            total[name] = total.get(name, 0) + value
    return total


def measure(
    scenarios: Sequence[Scenario],
    *,
    seed: int,
    trials: int,
    engine: Engine = core_counts,
    workers: int = 1,
    progress: Progress = lambda made, total: None,  # noqa: ARG005
) -> list[Counts]:
    """The counts of every scenario, of `trials` trials each; `progress(made, total)` hears of trials."""
    edges = list(itertools.pairwise([*range(0, trials, _BATCH), trials]))
    jobs = [(number, ends) for number in range(len(scenarios)) for ends in edges]
    parts: list[list[Counts]] = [[] for _ in scenarios]
    made, total = 0, trials * len(scenarios)

    def take(number: int, ends: tuple[int, int], counts: Counts) -> None:
        nonlocal made
        parts[number].append(counts)
        made += ends[1] - ends[0]
        progress(made, total)

    if workers == 1:
        for number, ends in jobs:
            take(number, ends, engine(scenarios[number], seed, *ends))
    else:
        context = multiprocessing.get_context("spawn")  # a fork would copy whatever threads this process has
        with futures.ProcessPoolExecutor(workers, mp_context=context, initializer=_leave_interrupts_to_the_parent) as pool:
            asked = {pool.submit(engine, scenarios[number], seed, *ends): (number, ends) for number, ends in jobs}
            for future in futures.as_completed(asked):
                take(*asked[future], future.result())
    return [added(of_one) for of_one in parts]


def _leave_interrupts_to_the_parent() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)


@dataclass(frozen=True, slots=True)
class Aggregate:
    """How many of the trials ended in which way; the three outcomes add up to `trials`."""

    trials: int
    success: int
    silent_corruption: int
    caught_failure: int

    @property
    def success_rate(self) -> float:
        return self.success / self.trials

    @property
    def silent_corruption_rate(self) -> float:
        return self.silent_corruption / self.trials

    @property
    def caught_failure_rate(self) -> float:
        return self.caught_failure / self.trials


@dataclass(frozen=True, slots=True)
class Comparison:
    """The same trials without protection and with it. Costs are per trial, in generations.

    `rescued` trials went wrong without the layer and right with it, `harmed` ones the other way round.
    """

    scenario: Scenario
    baseline: Aggregate
    protected: Aggregate
    rescued: int
    harmed: int
    baseline_cost: float
    protected_cost: float
    full_rerun_cost: float

    @property
    def cost_vs_full_rerun(self) -> float:
        """How many times cheaper the layer is than running the whole pipeline again until it is right, by an oracle that costs nothing."""
        return self.full_rerun_cost / self.protected_cost

    @property
    def corruption_reduction(self) -> float:
        """How many times fewer trials ship something wrong; infinite if none does."""
        shipped, before = self.protected.silent_corruption, self.baseline.silent_corruption
        return before / shipped if shipped else math.inf if before else 1.0


def comparison_of(scenario: Scenario, counts: Counts) -> Comparison:
    """The counts of trials as a comparison. A full rerun until all is right takes n / p^n generations."""
    trials, right = counts["trials"], counts["baseline_success"]
    return Comparison(
        scenario,
        Aggregate(trials, right, trials - right, 0),
        Aggregate(trials, counts["success"], counts["silent_corruption"], counts["caught_failure"]),
        counts["rescued"],
        counts["harmed"],
        float(scenario.n_steps),
        (counts["generations"] + scenario.verify_cost_ratio * counts["verdicts"]) / trials,
        scenario.n_steps / scenario.right_unprotected if scenario.right_unprotected else math.inf,
    )


async def evaluate(scenario: Scenario, *, trials: int = 400, seed: int = 1234, verifier: Verifier | None = None) -> Comparison:
    """Run paired trials: the faults of all first attempts are the same with and without protection.

    Simulated trials go through the protocol core, in a thread. With a `verifier` the agents return text of the drawn error classes, the
    whole runtime runs them, and the scenario's own verifiers are left out.

    >>> import asyncio
    >>> found = asyncio.run(evaluate(Scenario(n_steps=5, recall=1.0, fpr=0.0), trials=50))
    >>> found.protected.silent_corruption, found.protected.trials
    (0, 50)

    Raises InvalidConfig for numbers out of range.
    """
    check_count("trials", trials, 1, TRIALS_MAX)
    if verifier is not None:
        from benchmarks.faults.live import live_counts  # noqa: PLC0415 - the runtime only where it is used

        return comparison_of(scenario, await live_counts(scenario, verifier, seed=seed, trials=trials))
    return comparison_of(scenario, (await asyncio.to_thread(measure, [scenario], seed=seed, trials=trials))[0])
