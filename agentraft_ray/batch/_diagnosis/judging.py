"""Measures the prompts that return free text, by a judge's verdicts on their stored outputs.

The judge's rejections are not followed, and its cost is not forecast.
"""

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from agentraft_ray.batch._diagnosis.findings import MIN_OVERRULED, QUIET_ROWS, explain_unusable
from agentraft_ray.batch._diagnosis.prober import ProbeCall, Prober
from agentraft_ray.batch._diagnosis.stored_rows import StoredRow
from agentraft_ray.pipeline import Step
from agentraft_ray.verifier._base import Verifier


class Judged(NamedTuple):
    """A judge's verdicts on one step.

    Attributes:
        rows: The number of outputs that the judge has passed or rejected.
        usd: The known cost of a verdict, in US dollars.
    """

    position: int
    step: Step
    rows: int
    rejected: int
    usd: float

    @property
    def is_suspect(self) -> bool:
        """Whether the judge rejected at least `MIN_OVERRULED` outputs."""
        return self.rejected >= MIN_OVERRULED

    @property
    def line(self) -> str:
        """The source code of `with_judge`, as an argument of `Step`."""
        return "verifier=judge" if self.step.verifier is None else "verifier=[..., judge]"


def with_judge(step: Step, judge: Verifier) -> Step:
    """Return a step with the judge after its own checks."""
    own = step.verifier
    if own is None:
        return replace(step, verifier=judge)
    return replace(step, verifier=[*own, judge] if isinstance(own, Sequence) else [own, judge])


async def judge_steps(
    prober: Prober, positions: Sequence[int], rows: Sequence[StoredRow]
) -> tuple[list[Judged], dict[str, str]]:
    """Return the verdicts on each step, and the reason for each step that has too few."""
    judged = []
    unmeasured = {}
    for position in positions:
        step = prober.compiled.pipeline.block[position]
        requests = [ProbeCall(row, position, is_judged=True) for row in rows[:QUIET_ROWS]]
        replies = await prober.run(requests)
        verdicts = [reply.has_passed for reply in replies if reply.has_passed is not None]
        undecided = [reply for reply in replies if reply.has_passed is None]
        if reason := explain_unusable("the judge has no verdict", undecided, len(replies)):
            unmeasured[step.name] = reason
            continue
        exact = [reply for reply in replies if not reply.is_estimated] or replies
        usd = fmean(reply.entry.cost.usd_at_least for reply in exact)
        judged.append(Judged(position, step, len(verdicts), verdicts.count(False), usd))
    return judged, unmeasured
