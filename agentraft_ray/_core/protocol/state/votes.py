"""The counting of votes, and the samples that a step has recorded.

Each attempt of a voting step is one stage. `dispatch` draws its samples, and calibration replays
stages with the same functions. If the samples are records that differ, `_core.worker.field_votes`
applies `count_stage` to each field.

A sample starts early only if it is certain to be needed, because a cancelled request is still
billed. A voter without a usable sample is not retried, because a bound is measured with one sample
for each voter and stage.
"""

from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from agentraft_ray._core.protocol.data.plan import Stage, StepSpec
from agentraft_ray._core.protocol.data.records import FieldsCounted, SampleKept, SampleRecorded
from agentraft_ray._core.protocol.data.values import CandidateFinding, Payload, StageTally
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._core.protocol.state.trace import TraceEntry, reused_entries

_MAX_ERRORS = 5


class StageOutcome(NamedTuple):
    """The state of a stage.

    Attributes:
        winner: The index of the first sample with the winning key, or None.
        wanted: The number of samples to draw next, or 0 if the stage is won or cannot be won.
    """

    winner: int | None
    wanted: int


def count_stage(keys: Sequence[Hashable | None], size: int, margin: int) -> StageOutcome:
    """Count the keys so far of a stage with `size` samples. None is an unusable sample.

    Samples are drawn together only if the earlier ones cannot end the stage by agreeing or
    disagreeing. The outcome therefore does not depend on the order in which they finish.

    >>> [count_stage(keys, 3, 3).wanted for keys in ([], ["a", "a"], ["a", "b"])]
    [2, 1, 0]
    """
    ranked = Counter(key for key in keys if key is not None).most_common(2)
    (leader, most), (_, second), *_ = *ranked, (None, 0), (None, 0)
    missing = margin - (most - second)
    if missing <= 0:
        return StageOutcome(keys.index(leader), 0)
    spare = size - len(keys) - missing
    # An opposing vote uses two spare samples. The first vote opposes nothing.
    return StageOutcome(None, 0 if spare < 0 else min(missing, spare // 2 + 1 + (not most)))


class _Sample(Protocol):
    @property
    def key(self) -> bytes | None: ...
    @property
    def has_fields(self) -> bool: ...


def needs_field_count(drawn: Sequence[_Sample]) -> bool:
    """Return True if a field's standing may differ from that of the whole outputs."""
    keys = {sample.key for sample in drawn if sample.key}
    return len(keys) > 1 and any(sample.has_fields for sample in drawn)


def describe_unusable(samples: Sequence[SampleRecorded], max_chars: int = 2_000) -> list[str]:
    """Return each error of unusable samples with its voters, the latest stage first.

    The errors share `max_chars`, so that a long error does not hide another voter.
    """
    voters: dict[str, dict[str, None]] = {}
    for record in sorted(samples, key=lambda record: (-record.attempt, record.sample)):
        if record.key is None:
            reason = record.prediction.reason if record.prediction else record.error
            error = reason or "Vote.key returned None"
            voters.setdefault(error, {})[record.voter or "a sample"] = None
    shown = list(voters.items())[:_MAX_ERRORS]
    return [
        f"no vote from {', '.join(names)}: {abbreviate(error, max_chars // len(shown))}"
        for error, names in shown
    ]


def missing_votes(samples: Sequence[SampleRecorded]) -> str:
    """Name the voters that have failed to give a usable answer, or return ""."""
    unusable = [record for record in samples if record.key is None and not record.has_abstained]
    if not unusable:
        return ""
    voters = sorted({record.voter for record in unusable if record.voter})
    return f"no vote from {', '.join(voters)}" if voters else "no vote"


@dataclass(slots=True)
class Candidate:
    """One distinct output of a step's samples.

    Attributes:
        first: The first sample that returned the output.
        calls: The calls of that sample.
        finding: A verifier's reason for not passing the output, or None.
    """

    output: Payload
    first: SampleRecorded
    calls: list[TraceEntry]
    finding: CandidateFinding | None = None

    @property
    def id(self) -> str:
        return self.output.id


@dataclass(slots=True)
class Poll:
    """The samples of an uncommitted step in all stages since its last rollback or manual retry.

    Attributes:
        origins: The stage and the calls of each sample.
        reused: The calls of the reused samples, by attempt and number.
        outputs: The distinct outputs, by digest.
        counts: The counts by field since the last rejection, by attempt.
        picked: The candidate that a reviewer has picked in the open attempt.
    """

    samples: list[SampleRecorded] = field(default_factory=list)
    origins: list[tuple[int, list[TraceEntry]]] = field(default_factory=list)
    reused: dict[tuple[int, int], list[TraceEntry]] = field(default_factory=dict)
    outputs: dict[bytes, Candidate] = field(default_factory=dict)
    counts: dict[int, FieldsCounted] = field(default_factory=dict)
    picked: Candidate | None = None
    picked_by: str = ""

    def add(self, record: SampleRecorded, stage: int, calls: list[TraceEntry]) -> None:
        if record.reused_calls is not None:
            calls = self.reused[record.attempt, record.sample] = reused_entries(record)
        self.samples.append(record)
        self.origins.append((stage, calls))
        self.counts.pop(record.attempt, None)  # A fork has replaced a voter.
        if (output := record.output) is not None:
            known = self.outputs.get(output.digest)
            if known is None or known.first.has_abstained:
                self.outputs[output.digest] = Candidate(output, record, calls)

    @property
    def has_only_abstentions(self) -> bool:
        """Whether there are samples, and every voter has abstained."""
        return bool(self.samples) and all(record.has_abstained for record in self.samples)

    @property
    def last_stage(self) -> list[SampleRecorded]:
        """The samples of the last stage that ran."""
        return [sample for sample in self.samples if sample.attempt == self.samples[-1].attempt]

    @property
    def culprit(self) -> str:
        """The `Wait.culprit` of a vote without a winner. A broken voter needs a repair first."""
        if missing := missing_votes(self.last_stage):
            return missing
        if checks := {output.finding.check for output in self.outputs.values() if output.finding}:
            return "+".join(sorted(checks))
        return (
            "abstained"
            if all(sample.has_abstained for sample in self.last_stage)
            else "different answers"
        )

    def calls_of_unusable(self, attempt: int) -> tuple[int, ...]:
        """Return the log positions of the calls of an attempt's samples that have cast no vote."""
        return tuple(
            call.position
            for record, (_, calls) in zip(self.samples, self.origins, strict=True)
            if record.attempt == attempt and record.key is None
            for call in calls
        )

    @property
    def last_count(self) -> FieldsCounted | None:
        """Return the latest count by field, or None if there is none."""
        return self.counts[max(self.counts)] if self.counts else None

    @property
    def deciding_count(self) -> FieldsCounted | None:
        """Return the count by field of the last stage that ran, or None if it needed none."""
        return self.counts.get(self.samples[-1].attempt) if self.samples else None

    def drawn_samples(self, attempt: int, stage: Stage) -> list[SampleRecorded]:
        """Return an attempt's samples in order, without those of voters that a fork replaced."""
        found = [
            record
            for record in self.samples
            if record.attempt == attempt
            and record.sample < len(stage.voters)
            and record.voter == stage.voters[record.sample]
        ]
        return sorted(found, key=lambda record: record.sample)

    def reusable(self, spec: StepSpec, inputs: bytes) -> Iterator[SampleKept]:
        """Yield the samples that have an output, and no effect that must be requested again.

        A model that may abstain is cheap, and runs again, because its threshold may have changed.
        """
        for record, (rejections, calls) in zip(self.samples, self.origins, strict=True):
            stage = spec.stage(rejections)
            is_same_voter = stage.voters[record.sample : record.sample + 1] == (record.voter,)
            if record.output is None or record.prediction is not None:
                continue
            if is_same_voter and not any(call.id for call in calls):
                yield SampleKept(
                    record.step,
                    spec.sample_key(stage.number, record.sample),
                    inputs,
                    record.source,
                    record.output,
                    tuple((call.position, call.digest, call.is_generated) for call in calls),
                    record.is_redrawn,
                    record.at,
                )

    def find(self, candidate_id: str) -> Candidate | None:
        """Return the only candidate with this id, or None."""
        found = [candidate for candidate in self.outputs.values() if candidate.id == candidate_id]
        return found[0] if len(found) == 1 else None

    def supporters(self, candidate: Candidate) -> list[SampleRecorded]:
        """Return the samples of all stages that agree with a candidate."""
        return [record for record in self.samples if _answer(record) == _answer(candidate.first)]

    def candidates(self) -> list[Candidate]:
        """Return one candidate for each distinct answer, the most promising first."""

        def rank(candidate: Candidate) -> tuple[int, ...]:
            first = candidate.first
            votes = len(self.supporters(candidate))
            return first.key is None, -votes, -first.attempt, not candidate.finding, first.sample

        distinct: dict[object, Candidate] = {}
        for candidate in sorted(self.outputs.values(), key=rank):
            distinct.setdefault(_answer(candidate.first), candidate)
        return sorted(distinct.values(), key=lambda candidate: bool(candidate.finding))

    def authors(self, output: bytes, attempt: int) -> list[SampleRecorded]:
        """Return the samples of the latest stage that gave an output, or that were merged to it."""
        if (candidate := self.outputs.get(output)) is not None:
            samples = self.supporters(candidate)
            return [record for record in samples if record.attempt == samples[-1].attempt]
        count = self.counts.get(attempt)
        if count is None or count.output is None or count.output.digest != output:
            return []
        return [record for record in self.samples if record.attempt == attempt and record.key]

    def tally(self, attempt: int, stage: Stage, output: bytes) -> StageTally:
        """Return the votes of a stage on an output."""
        drawn = self.drawn_samples(attempt, stage)
        winner = count_stage(
            [record.key for record in drawn], len(stage.voters), stage.margin
        ).winner
        known = self.outputs.get(output)
        key = None if known is None else known.first.key
        count = self.last_count
        if count is not None and count.attempt == attempt:
            has_won = bool(count.key and count.output and count.output.digest == output)
            key = count.key if has_won else key
        elif winner is not None and not needs_field_count(drawn):
            has_won = known is not None and drawn[winner].output == known.output
            key = drawn[winner].key if has_won else key
            count = None
        else:
            has_won = False
        return StageTally(
            stage.number,
            tuple(record.name for record in drawn if key and record.key == key),
            tuple(record.name for record in drawn if record.key not in (None, key)),
            tuple(record.name for record in drawn if record.key is None),
            has_won,
            self.picked_by if known is not None and known is self.picked else None,
            () if count is None else count.fields,
        )


def _answer(record: SampleRecorded) -> object:
    return record.key or record.output
