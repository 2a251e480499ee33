"""Probes each step with the second model, and lets the strong model arbitrate.

A dispute does not count if it is the only one that the strong model decides for the stored output.

Outputs are compared as in a vote, without the step's checks. A text of five words or 60 characters
counts as free text. A field that holds free text in most rows is not compared, and the pasted vote
ignores it too.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import NamedTuple

from agentraft_ray._core.compiler.compiled_pipeline import StepFunction
from agentraft_ray._core.worker.output_keys import agree
from agentraft_ray._values.codec import decode_output
from agentraft_ray.batch._diagnosis.prober import ProbeCall, Prober, ProbeReply
from agentraft_ray.batch._diagnosis.stored_rows import StoredRow, read_row
from agentraft_ray.batch._diagnosis.subjects import Protection, Subject, is_same_model
from agentraft_ray.batch._quality.answers import differing_fields
from agentraft_ray.pipeline import Task

QUIET_ROWS = 40  # The number of rows after which a step without a dispute is quiet.
FIRST_SPOT_CHECKS = 8
_SPOT_CHECKS = 40  # For a suspect step.
_ROUND_ROWS = 20
_ENOUGH_DISPUTES = 20
_QUIET_RATE = 0.04
_SUSPECT_RATE = 0.05
MIN_OVERRULED = 2  # One overruled output may be the strong model's own error.
_MIN_FOLLOWED_SHARE = 0.3
_MAX_UNUSABLE_SHARE = 0.25
_Z_90 = 1.282  # The one-sided quantiles of the normal distribution.
_Z_95 = 1.645
NO_TASK = Task("")  # The keys of a diagnosis do not read the task.


class Overruled(NamedTuple):
    """A row in which the strong model has returned another output than the step's own model.

    If it `is_shared`, the second model agrees with the step's own, so an escalation keeps it.
    """

    row: StoredRow
    data: bytes
    is_shared: bool


@dataclass(eq=False)
class StepFinding:
    """The evidence about one step.

    Attributes:
        function: The step, with the key by which its outputs are compared.
        second: The replies of the second model, one for each probed row.
        strong: The replies of the strong model.
        agreed: The rows in which the second model agrees with the stored output.
        spot_checks: The number of those rows that the strong model has answered too.
        upheld: The number of disputes in which the strong model agrees with the stored output.
        overruled: The stored outputs that the strong model contradicts.
        fields: The number of overruled outputs in which each field differs.
        followed: For some overruled outputs, whether the strong model's output changes the result.
    """

    subject: Subject
    function: StepFunction
    second: list[ProbeReply] = field(default_factory=list)
    strong: list[ProbeReply] = field(default_factory=list)
    agreed: list[StoredRow] = field(default_factory=list)
    spot_checks: int = 0
    upheld: int = 0
    overruled: list[Overruled] = field(default_factory=list)
    fields: Counter[str] = field(default_factory=Counter)
    followed: list[bool] = field(default_factory=list)

    @property
    def rows(self) -> int:
        """The number of probed rows."""
        return len(self.second)

    @property
    def disputes(self) -> int:
        """The number of rows in which the second model disagrees or has no usable output."""
        return self.rows - len(self.agreed)

    @property
    def shared(self) -> int:
        """The number of overruled outputs that the second model agrees with."""
        return sum(output.is_shared for output in self.overruled)

    @property
    def shared_rate(self) -> float:
        """The estimated share of rows in which the strong model overrules both other models."""
        return self.shared / (self.spot_checks or 1) * len(self.agreed) / self.rows

    @property
    def overruled_rate(self) -> float:
        """The estimated share of rows in which the strong model overrules the stored output."""
        return (len(self.overruled) - self.shared) / self.rows + self.shared_rate

    @property
    def harmful_share(self) -> float:
        """The share of the overruled outputs that change the result. It is 1 until it is tested."""
        return sum(self.followed) / len(self.followed) if self.followed else 1.0

    @property
    def is_suspect(self) -> bool:
        """Whether at least `MIN_OVERRULED` outputs were overruled."""
        return len(self.overruled) >= MIN_OVERRULED

    @property
    def is_harmful(self) -> bool:
        """Whether the step is suspect and its overruled outputs affect the final result."""
        return self.is_suspect and self.harmful_share >= _MIN_FOLLOWED_SHARE

    @property
    def refuted(self) -> set[Protection]:
        """The votes that would break more rows than they repair, according to known answers."""
        shared = [output for output in self.overruled if output.is_shared]
        disputed = [output for output in self.overruled if not output.is_shared]
        votes = set[Protection]()
        if self._is_own_model_better(disputed):
            votes.add("escalate")
        # The strong model alone differs from an escalation only in the shared outputs.
        if self._is_own_model_better(shared) or self._is_own_model_better(self.overruled):
            votes.add("strong")
        return votes

    def _is_own_model_better(self, outputs: Sequence[Overruled]) -> bool:
        """Return True if too many rows have ended right although these outputs were overruled.

        Other steps err too, so the yardstick is the share of right rows among the step's remaining
        rows. Rows with a harmless change reach that share. Rows with a harmful change reach half of
        it if both models are right equally often.
        """
        overruled = {output.row for output in self.overruled}
        others = [row.is_right for row in self.subject.rows if row not in overruled]
        usual = fmean([grade for grade in others if grade is not None] or [1])
        grades = [output.row.is_right for output in outputs if output.row.is_right is not None]
        if sum(grades) < MIN_OVERRULED:
            return False
        break_even = usual * (1 - self.harmful_share / 2)
        return _wilson_bound(sum(grades), len(grades), -_Z_95) > break_even

    @property
    def _next_rows(self) -> list[StoredRow]:
        """The rows of the next round, or none if the rate of disputes is low or known."""
        is_round_over = self.rows % _ROUND_ROWS == 0
        # One upheld output is a slip of the second model. Several show a task that is hard for
        # cheap models, including the step's own.
        slips = 1 if self.upheld == 1 else 0
        is_quiet = _wilson_bound(self.disputes - slips, self.rows, _Z_90) < _QUIET_RATE
        if is_round_over and (is_quiet or self.disputes >= _ENOUGH_DISPUTES):
            return []
        end = self.rows - self.rows % _ROUND_ROWS + _ROUND_ROWS
        return self.subject.rows[self.rows : end]

    @property
    def _next_spot_checks(self) -> list[StoredRow]:
        """The agreed rows that the strong model has yet to answer. Cheap models share errors."""
        is_disputed = _wilson_bound(self.disputes, self.rows, -_Z_95) > _SUSPECT_RATE
        count = _SPOT_CHECKS if is_disputed or self.shared else FIRST_SPOT_CHECKS
        return self.agreed[self.spot_checks : count]


def _wilson_bound(count: int, size: int, z: float) -> float:
    """Return a bound of Wilson's score interval: the upper one for a positive `z`."""
    spread = z * math.sqrt(count * (size - count) / size + z * z / 4)
    return (count + z * z / 2 + spread) / (size + z * z)


async def examine(
    prober: Prober, subjects: Sequence[Subject]
) -> tuple[list[StepFinding], dict[str, str]]:
    """Return the findings, and the reason for each step that turns out not to be measurable."""
    findings, unmeasured = await _try_models(prober, subjects)
    rows = [(finding, finding.subject.rows[0]) for finding in findings]
    while rows:
        await _arbitrate(prober, await _probe(prober, rows), is_spot_check=False)
        rows = [(finding, row) for finding in findings for row in finding._next_rows]
    while rows := [(finding, row) for finding in findings for row in finding._next_spot_checks]:
        await _arbitrate(prober, rows, is_spot_check=True)
    for finding in findings:
        unusable = [reply for reply in finding.strong if reply.data is None]
        problem = "the strong model has no usable output"
        if reason := explain_unusable(problem, unusable, len(finding.strong)):
            unmeasured[finding.subject.name] = reason
    measured = [finding for finding in findings if finding.subject.name not in unmeasured]
    return measured, unmeasured


def explain_unusable(problem: str, unusable: Sequence[ProbeReply], total: int) -> str:
    """Return the reason why a step is unmeasured if too many replies are unusable, or "".

    The step would otherwise look as if it were never overruled.
    """
    if len(unusable) <= _MAX_UNUSABLE_SHARE * total:
        return ""
    return f"{problem} in {len(unusable)} of {total} rows. {unusable[0].entry.reason}".rstrip(". ")


async def _try_models(
    prober: Prober, subjects: Sequence[Subject]
) -> tuple[list[StepFinding], dict[str, str]]:
    """Run each step once with both models, to see whether it calls the model that it is given."""
    trials = [(subject, model) for subject in subjects for model in subject.models]
    requests = [ProbeCall(subject.rows[0], subject.position, model) for subject, model in trials]
    client = prober.experiment.runner.client
    unmeasured = {}
    for (subject, voter), reply in zip(trials, await prober.run(requests), strict=True):
        name = subject.name
        if reply.entry.status != "succeeded":
            unmeasured[name] = f"its first probe with {voter} failed: {reply.entry.reason}"
            continue
        called = (await read_row(client, prober.table, reply.entry)).models[0]
        if not called or not all(is_same_model(model, voter) for model in called):
            unmeasured[name] = "it does not call the model in ctx.voter"
    findings = [
        StepFinding(subject, replace(subject.function, key=subject.key))
        for subject in subjects
        if subject.name not in unmeasured
    ]
    return findings, unmeasured


async def _probe(
    prober: Prober, rows: Sequence[tuple[StepFinding, StoredRow]]
) -> list[tuple[StepFinding, StoredRow]]:
    """Run the second model, and return the disputes."""
    requests = [
        ProbeCall(row, finding.subject.position, finding.subject.models.second)
        for finding, row in rows
    ]
    disputes = []
    for (finding, row), reply in zip(rows, await prober.run(requests), strict=True):
        finding.second.append(reply)
        if await agree(
            finding.function, NO_TASK, row.outputs[finding.subject.position], reply.data
        ):
            finding.agreed.append(row)
        else:
            disputes.append((finding, row))
    return disputes


async def _arbitrate(
    prober: Prober, rows: Sequence[tuple[StepFinding, StoredRow]], *, is_spot_check: bool
) -> None:
    """Run the strong model, and note the stored outputs that it contradicts."""
    requests = [
        ProbeCall(row, finding.subject.position, finding.subject.models.strong)
        for finding, row in rows
    ]
    for (finding, row), reply in zip(rows, await prober.run(requests), strict=True):
        finding.strong.append(reply)
        finding.spot_checks += is_spot_check
        stored = row.outputs[finding.subject.position]
        is_upheld = await agree(finding.function, NO_TASK, stored, reply.data)
        finding.upheld += is_upheld and not is_spot_check
        if reply.data is None or is_upheld:
            continue
        finding.overruled.append(Overruled(row, reply.data, is_shared=is_spot_check))
        function = finding.function
        values = decode_output(stored), decode_output(reply.data)
        names = differing_fields(*values, function.key, NO_TASK, function.output_type.shape)
        finding.fields.update(filter(None, names))
