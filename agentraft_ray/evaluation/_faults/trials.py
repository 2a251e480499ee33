"""The records from which a report is computed. They round-trip through `msgspec.json`."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from agentraft_ray.evaluation._faults.fault import FaultSite
from agentraft_ray.taxonomy import CostView

TrialOutcome = Literal[
    "recovered", "stopped", "harmless", "silent", "inconclusive", "detected", "missed"
]
"""The outcome of a trial. The mode "full" yields the first five, and "detect" the last three."""

Mode = Literal["full", "detect"]

Category = Literal["actions", "outputs", "infrastructure", "all voters"]
"""The subject of a fault: an effect's arguments, another value, a failure, or a whole vote."""


def category_of(site: FaultSite, *, is_disruption: bool) -> Category:
    """Return the category of a fault at a site."""
    if site == "effect":
        return "actions"
    if is_disruption or site == "infrastructure":
        return "infrastructure"
    if site == "all_voters":
        return "all voters"
    return "actions" if site == "effect_arguments" else "outputs"


def parts_at(
    category: Category, step: str, call: str, argument: str = "", child: str = ""
) -> list[str]:
    """Return the names of the parts of a pipeline that a trial tests."""
    if category == "infrastructure":
        return ["the infrastructure"]
    own = f"the effect {call} in step {step}" if category == "actions" else "any output"
    steps = [f"step {step}", *([f"step {step}/{child}"] if child else [])]
    return [own, *steps, *([f"{call}({argument}) in step {step}"] if argument else [])]


def owner_name(step: str, child: str, node: str) -> str:
    """Return the step or the node that contains a place, such as "node sql/write"."""
    return "node " + "/".join(filter(None, (step, child, node))) if node else f"step {step}"


def place_name(
    site: FaultSite,
    call: str,
    argument: str,
    *,
    child: str,
    caller: str,
    node: str,
    is_disruption: bool,
) -> str:
    """Return the name of the place in a step or node whose trials share a limit."""
    if site == "effect":
        name = f"{'omitted' if is_disruption else 'extra'} {call}"
    elif site == "infrastructure":
        name = "runtime" + (call and f" at {call}")
    elif is_disruption:
        name = f"failure of {call or 'the step'}"
    elif site == "effect_arguments":
        name = f"{call}({argument})"
    elif site == "step_output" and node:
        name = "output"
    else:
        name = site.replace("_", " ") + (call and f" of {call}") + (caller and f" ({caller})")
    return f"{name} in the child {child}" if child and not node else name


@dataclass(frozen=True, slots=True)
class Catch:
    """The detection of a problem, such as a verifier's rejection or a guard's block.

    Attributes:
        by: The name of the verifier or guard rule. It is "error" if a step raised, and "runtime" if
            an outage or a lost worker was handled.
        step: The step whose attempt received the objection.
        reason: An excerpt of the reason.
    """

    by: str
    step: str
    reason: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialRun:
    """One run with an injected fault.

    Attributes:
        outcome: How the fault ended.
        caught: The first objection after the injection, or None.
        detail: Why the run is wrong, stopped or inconclusive.
        output: An excerpt of the run's output, or "" if there is none.
        extra: The cost of this run minus that of the clean run. Replayed work counts at its
            recorded cost. If a price is unknown, `usd_at_least` compares only the known prices.
        spent: The cost of the work that ran live. It counts against the evaluation's budget.
        has_wrong_action: Whether the fault was silent and caused a changed or extra effect.
        stale_read: In an inconclusive run, a description of a read after a stubbed effect, or "".
        blame: For a changed value that passed its own step and was caught later, whether the first
            blame named that step ("right"), another one ("wrong"), or "none". Otherwise None.
    """

    outcome: TrialOutcome
    caught: Catch | None = None
    detail: str = ""
    output: str = ""
    extra: CostView = CostView()
    spent: CostView = CostView()
    has_wrong_action: bool = False
    stale_read: str = ""
    blame: Literal["right", "wrong", "none"] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """One injected fault.

    Attributes:
        id: Identifies task, site, fault and seed. Two evaluations are compared on the trials with
            equal ids.
        task_id: The task. Trials of one task are not independent.
        step: The step in which the fault was injected.
        child: The step of a child run in which the fault was injected, or "".
        node: The node of that step's graph, by its name in ``checks=``, or "".
        has_check: Whether that node has a check or a vote of its own.
        site: The kind of place where the fault was injected.
        call: The name of the tool, effect or model call, or "" for a step's output.
        caller: For a model's response, the agent and the number of the prompt that tell it from
            other uses of that model, such as "agent triage, prompt 2", or "".
        argument: The name of the effect's changed argument or field, or "".
        fault: The name of the fault.
        is_disruption: Whether the fault causes a failure instead of changing a value.
        error_type: The fault's class: a value of `ErrorType`.
        seed: The seed of the fault's random choices.
        before: An excerpt of the value around the change.
        after: The same excerpt with the fault.
        verified: The run with the pipeline's verifiers and guards.
        unverified: The run without them and with the first voter alone, or None if it was omitted.
            It is a copy of `verified` if no check or vote could have changed that run.
        reproduce: A shell command that repeats this trial, or a Python argument if the pipeline has
            no import path.
    """

    id: str
    task_id: str
    step: str
    child: str = ""
    node: str = ""
    has_check: bool = False
    site: FaultSite
    call: str = ""
    caller: str = ""
    argument: str = ""
    fault: str
    is_disruption: bool = False
    error_type: str = "NONE"
    seed: int = 0
    before: str = ""
    after: str = ""
    verified: TrialRun
    unverified: TrialRun | None = None
    reproduce: str = ""

    @property
    def category(self) -> Category:
        """The rate in which the trial counts."""
        return category_of(self.site, is_disruption=self.is_disruption)

    @property
    def is_wrong_action(self) -> bool:
        """True if the verifiers and guards let a changed or extra effect through."""
        is_missed = self.category == "actions" and self.verified.outcome == "missed"
        return is_missed or self.verified.has_wrong_action


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanRun:
    """The run of one task without an injected fault, and its fault-free repetitions (controls).

    Attributes:
        task_id: The task.
        status: The status of the run, or "error" if the task is invalid or its evaluation raised.
        is_correct: The decision of the scorer or the known answer, or None if there is none.
        skipped: Why no faults were injected into this run, or "".
        verdicts: The number of outputs and guarded actions that were checked.
        alarms: The objections among them. They are false alarms unless the pipeline made a real
            mistake.
        cost: The cost of the run.
        verification: The part of `cost` that went to verifiers and rejected attempts.
        spent: The cost of the work that ran live, including the controls.
        controls: The number of fault-free repetitions.
        controls_differing: The repetitions whose output or effects were not correct.
        has_real_error: Whether the known answer shows that the first output was wrong.
        passes: The number of right results among this run and its controls, or None for a stored
            run or an ungraded task.
        unprotected: How a run without verifiers and guards ended, or None if that run was skipped.
    """

    task_id: str
    status: str = "succeeded"
    is_correct: bool | None = None
    skipped: str = ""
    verdicts: int = 0
    alarms: tuple[Catch, ...] = ()
    cost: CostView = CostView()
    verification: CostView = CostView()
    spent: CostView = CostView()
    controls: int = 0
    controls_differing: int = 0
    unprotected: Literal["right", "wrong", "stopped"] | None = None
    passes: int | None = None
    has_real_error: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RealError:
    """A wrong output of a model, and the response of the checks.

    Attributes:
        task_id: The task or run that has produced the output.
        step: The step.
        population: The outputs from which the error was selected. A rate holds only for them.
        output: An excerpt of the output.
        run: The outcome: "detected", "missed" or "inconclusive".
    """

    task_id: str
    step: str
    population: str
    output: str
    run: TrialRun


@dataclass(frozen=True, slots=True)
class Forecast:
    """The size of an evaluation, extrapolated from the clean runs of its first tasks.

    Attributes:
        tasks: The number of tasks in the input.
        trials: The estimated number of trials.
        model_calls: The estimated calls of the steps, without those of verifiers. It assumes that
            a trial repeats its step once, and that one run continues with the fault.
    """

    tasks: int
    trials: int
    model_calls: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Evaluation:
    """The records of one evaluation.

    Attributes:
        pipeline: The name of the pipeline.
        steps: The names of its steps, in order.
        mode: "full" continues the run after each fault. "detect" only calls the verifiers and
            guards at the fault.
        seed: The seed of the evaluation.
        has_scorer: Whether a scorer or known answers decided what is correct. If not, equality
            with the clean run did.
        clean_runs: One record for each task.
        trials: One record for each injected fault, task by task. Many records are kept in a
            temporary file.
        real_errors: One record for each labelled wrong output.
        forecast: The result of a dry run, or None.
        incomplete: Why the evaluation ended early, such as an exhausted budget, or "".
        untested: The selected steps, effects, arguments and categories that have no trial.
        warnings: Caveats that apply to the results.
    """

    pipeline: str
    steps: tuple[str, ...] = ()
    mode: Mode = "full"
    seed: int = 0
    has_scorer: bool = False
    clean_runs: Sequence[CleanRun] = ()
    trials: Sequence[Trial] = ()
    incomplete: str = ""
    warnings: tuple[str, ...] = ()
    untested: tuple[str, ...] = ()
    forecast: Forecast | None = None
    real_errors: Sequence[RealError] = ()
