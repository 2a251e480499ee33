"""Scores the votes on the probes' replies, and chooses them by their gain per dollar.

The strong model counts as right here, unless known answers refute a vote. That ranks the votes
well, but overestimates their gain, so these scores are never shown as a success rate.

Known answers refute a vote if it would break more rows than it repairs. The test counts the right
results among the rows in which the vote would replace an output. If both models are equally good,
these rows end right half as often as the others, or more often if some changes are harmless. A vote
is dropped if they exceed that share with 95 % confidence. Labels do not affect the choice.
"""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from agentraft_ray.batch._diagnosis.findings import StepFinding
from agentraft_ray.batch._diagnosis.prober import ProbeReply
from agentraft_ray.batch._diagnosis.subjects import Protection

type Plan = Mapping[StepFinding, Protection]

_VOTES: tuple[Protection, ...] = ("escalate", "strong")
_SHARE_OF_GAIN = 0.9  # The last tenth of the gain costs the most.
_MIN_GAIN = 0.003
_MAX_RATE = 0.99
_MIN_USD = 1e-9  # Among free models, the fewest calls are the cheapest.


class Score(NamedTuple):
    """The share of rows whose result the strong model would change, and the cost of a row."""

    overruled: float
    usd: float


def _mean_usd(replies: Sequence[ProbeReply], forecast: float) -> float:
    exact = [reply for reply in replies if reply.data is not None and not reply.is_estimated]
    costs = [reply.entry.cost.cost().usd for reply in exact]
    known = [usd for usd in costs if usd is not None]
    return max(fmean(known) if known else forecast, _MIN_USD)


def score_step(finding: StepFinding, protection: Protection | None) -> Score:
    """Return the score of one step with a protection, or without any."""
    prices = finding.subject.prices
    own = max(prices.own, _MIN_USD)
    second = _mean_usd(finding.second, prices.second)
    strong = _mean_usd(finding.strong, prices.strong)
    match protection:
        case None:
            rate, usd = finding.overruled_rate, own
        case "escalate":
            rate, usd = finding.shared_rate, own + second + strong * finding.disputes / finding.rows
        case "strong":
            rate, usd = 0.0, strong
        case "review":
            rate, usd = 0.0, own + strong
    visits = finding.subject.visits
    return Score(min(visits * rate * finding.harmful_share, _MAX_RATE), visits * usd)


def score_plan(findings: Sequence[StepFinding], plan: Plan) -> Score:
    """Return the score of all measured steps, whose errors count as independent."""
    scores = [score_step(finding, plan.get(finding)) for finding in findings]
    kept = math.prod(1 - score.overruled for score in scores)
    return Score(1 - kept, sum(score.usd for score in scores))


def list_plans(findings: Sequence[StepFinding]) -> list[Plan]:
    """Return plans from the empty one, each with the next vote that gains the most per dollar."""
    plans: list[Plan] = [{}]
    refuted = {finding: finding.refuted for finding in findings if finding.is_harmful}
    while True:
        moves = list[tuple[float, StepFinding, Protection]]()
        for finding, excluded in refuted.items():
            old = score_step(finding, plans[-1].get(finding))
            for protection in _VOTES:
                new = score_step(finding, protection)
                gain = math.log((1 - new.overruled) / (1 - old.overruled))
                if gain > _MIN_GAIN and protection not in excluded:
                    moves.append((gain / max(new.usd - old.usd, _MIN_USD**2), finding, protection))
        if not moves:
            return plans
        _, finding, protection = max(moves, key=lambda move: move[0])
        plans.append({**plans[-1], finding: protection})


def choose_votes(findings: Sequence[StepFinding], *, takes_all: bool) -> Plan:
    """Return the cheapest plan with most of the attainable gain, or the plan with all of it."""
    plans = list_plans(findings)
    rates = [score_plan(findings, plan).overruled for plan in plans]
    goal = rates[-1] + (0 if takes_all else (1 - _SHARE_OF_GAIN) * (rates[0] - rates[-1]))
    return next(plan for plan, rate in zip(plans, rates, strict=True) if rate <= goal)


def add_reviews(findings: Sequence[StepFinding], plan: Plan, share: float) -> Plan:
    """Return a plan with reviews at the steps that have this share of all overruled outputs.

    No probe shows where the strong model errs. It most likely does where the models differ most.
    """
    rates = {
        finding: score_step(finding, None).overruled
        for finding in findings
        if finding.is_harmful or (finding.overruled and not finding.is_suspect)
    }
    remaining = share * sum(rates.values())
    reviewed = dict(plan)
    for finding in sorted(rates, key=rates.__getitem__, reverse=True):
        if remaining > 0:
            reviewed[finding] = "review"
            remaining -= rates[finding]
    return reviewed
