"""Turns the findings and a plan into the ranked steps and the lines of a `Diagnosis`."""

from collections.abc import Sequence
from dataclasses import replace

from agentraft_ray.batch._diagnosis.choice import Plan, list_plans, score_plan, score_step
from agentraft_ray.batch._diagnosis.diagnosis import Diagnosis, StepDiagnosis
from agentraft_ray.batch._diagnosis.findings import StepFinding
from agentraft_ray.batch._diagnosis.judging import Judged


def with_plan(
    found: Diagnosis,
    findings: Sequence[StepFinding],
    judged: Sequence[Judged],
    plan: Plan,
    usd: float,
) -> Diagnosis:
    """Return the diagnosis with its steps and lines. `usd` is the cost of a row."""
    unprotected = score_plan(findings, {}).usd
    usd = max(usd, unprotected) or 1.0
    ranked = list[tuple[bool, float, StepDiagnosis]]()
    lines = dict[tuple[int, str], str]()
    for finding in findings:
        subject = finding.subject
        score = score_step(finding, None)
        advice = plan.get(finding)
        step = StepDiagnosis(
            name=subject.name,
            rows=finding.rows,
            disputed=finding.disputes / finding.rows,
            overruled=finding.overruled_rate,
            is_suspect=finding.is_suspect,
            followed=len(finding.followed),
            harmful=sum(finding.followed),
            fields=tuple(name for name, _ in finding.fields.most_common()),
            refuted=tuple(sorted(finding.refuted)) if finding.is_harmful else (),
            advice=advice,
            added_cost=(score_step(finding, advice).usd - score.usd) / usd,
        )
        ranked.append((finding.is_harmful, score.overruled, step))
        if advice:
            lines[subject.position, step.name] = subject.line(advice)
    for verdicts in judged:
        rate = verdicts.rejected / verdicts.rows
        step = StepDiagnosis(
            name=verdicts.step.name,
            rows=verdicts.rows,
            disputed=rate,
            overruled=rate,
            is_suspect=verdicts.is_suspect,
            advice="judge" if verdicts.is_suspect else None,
            added_cost=verdicts.usd / usd if verdicts.is_suspect else 0.0,
        )
        ranked.append((verdicts.is_suspect, rate, step))
        if verdicts.is_suspect:
            lines[verdicts.position, step.name] = verdicts.line
    ranked.sort(key=lambda item: item[:2], reverse=True)
    scores = [score_plan(findings, each) for each in list_plans(findings)]
    return replace(
        found,
        steps=tuple(step for *_, step in ranked),
        plan={name: line for (_, name), line in sorted(lines.items())},
        _curve=tuple((1 + (score.usd - unprotected) / usd, score.overruled) for score in scores),
    )
