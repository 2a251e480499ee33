"""Runs a verifier on labelled outputs, and compares it with a baseline without a model."""

import os
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.display import format_count
from agentraft_ray._util.extras import missing_modules
from agentraft_ray._util.main_guard import check_main_guard
from agentraft_ray._values.classes import are_classes
from agentraft_ray.batch._quality.trained_rows import TrainedRows, find_self_hosted_models
from agentraft_ray.errors import InvalidConfig, VerifierUnavailable
from agentraft_ray.evaluation._measurement.error_table import table_scores
from agentraft_ray.evaluation._measurement.groups import groups_of
from agentraft_ray.evaluation._measurement.report import Label, Scored, VerifierReport, build_report
from agentraft_ray.pipeline._operations import VerifierLike
from agentraft_ray.taxonomy import VerdictKind, VerificationResult, score_of
from agentraft_ray.verifier._base import Verifier
from agentraft_ray.verifier.calibration._cases import LabelledCase, read_cases
from agentraft_ray.verifier.calibration._measurement import verify_cases
from agentraft_ray.verifier.composite import as_verifier


async def measure_verifier(
    verifier: VerifierLike,
    cases: Iterable[LabelledCase] | str | os.PathLike[str],
    *,
    class_fields: Collection[str] = (),
) -> VerifierReport:
    """Measure how well a verifier finds the wrong outputs among labelled outputs.

    The labels should be a random sample. Rows that have trained a head or an adapter of the
    verifier are omitted. A classifier can be measured on its own training rows.

    Example::

        report = await measure_verifier(TrainedVerifier("./models/intents"), "labels.jsonl")
        print(report)
        report.plot("errors.svg")

    Args:
        verifier: A verifier, a check or a list of them.
        cases: The labelled outputs, or a file in the format of `read_cases`.
        class_fields: The fields of a record that hold a class, such as ``order.kind``. The baseline
            has an error rate for each of their values.

    Raises:
        InvalidConfig: The file is invalid, or no labelled output remains.
        VerifierUnavailable: The verifier has failed on an output.
    """
    check_main_guard()
    judge = as_verifier(verifier, "verifier")
    if isinstance(cases, str | os.PathLike):
        given = await in_thread(read_cases, os.fspath(cases))
    else:
        given = list(cases)
    seen = await TrainedRows.read(
        None, [it for it in find_self_hosted_models(judge) if not it.is_classifier]
    )
    unseen = [case for case in given if not await seen.includes(case.request.task)]
    if not unseen:
        raise InvalidConfig(
            "cases must have labelled rows that have not trained the verifier, got none. Label "
            "new rows."
        )
    verdicts = await _verdicts(judge, unseen)
    groups = zip(unseen, groups_of(unseen), strict=True)
    return await measure_scores(
        [replace(case, group=group) for case, group in groups],
        Scored(judge.name, list(map(score_of, verdicts))),
        [not verdict.passed for verdict in verdicts],
        class_fields,
    )


async def measure_scores(
    cases: Sequence[LabelledCase],
    scored: Scored,
    stopped: Sequence[bool],
    class_fields: Collection[str],
) -> VerifierReport:
    """Return the report on a verifier's scores. The cases must have the groups of `groups_of`."""
    labels = [Label(not case.is_right, case.group) for case in cases]
    outputs = [case.request.output for case in cases]
    fields = {"", *class_fields} if are_classes(outputs) else class_fields
    is_prose = not fields and all(isinstance(output, str) for output in outputs)
    if is_prose and not missing_modules("grounding"):
        from agentraft_ray.verifier.faithfulness import FaithfulnessVerifier  # noqa: PLC0415 - an extra

        verdicts = await _verdicts(FaithfulnessVerifier(), cases)
        baseline = Scored("FaithfulnessVerifier", list(map(score_of, verdicts)))
    else:
        baseline = await in_thread(table_scores, outputs, labels, fields)
    report: VerifierReport = await in_thread(build_report, labels, scored, stopped, baseline)
    return report


async def _verdicts(verifier: Verifier, cases: Sequence[LabelledCase]) -> list[VerificationResult]:
    verdicts = await verify_cases(verifier, cases)
    if faults := [verdict for verdict in verdicts if verdict.kind is VerdictKind.FAULT]:
        raise VerifierUnavailable(
            f"{verifier.name} gave no verdict on {len(faults):,} of "
            f"{format_count(len(cases), 'output')}: {faults[0].reasoning}"
        )
    return verdicts
