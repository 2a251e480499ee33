"""The models that have answered a run, and the use of each stage, derived from its records.

No rule of the protocol reads these values.
"""

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from agentraft_ray._core.protocol.data.plan import StepSpec
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    Record,
    SampleRecorded,
    StepCommitted,
)
from agentraft_ray._core.protocol.data.values import (
    Answers,
    Certificate,
    StageCounts,
    StageUse,
    Watch,
)
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray.taxonomy import Cost

MODEL_SEPARATOR = " + "
"""The text between the models that gave one answer."""


class AnswerLedger(msgspec.Struct, gc=False):
    """The `Answers` of one run, without those of its children.

    Attributes:
        commits: The model and probability of each step's latest commit, by position in the block.
        stages: See `Answers`.
        reached: The latest stage of each uncommitted step.
        spot_checks: The stage and the output of each uncommitted step's spot check.
    """

    commits: dict[int, tuple[str, float | None]] = {}
    stages: dict[str, StageUse] = {}
    reached: dict[int, str] = {}
    spot_checks: dict[int, tuple[str, bytes]] = {}

    def add(self, record: Record, step: int, spec: StepSpec, stage: int, cost: Cost) -> None:
        """Account for a record of a step with voters, which was in `stage` before the record."""
        name = stage_name(spec, stage)
        is_reply = isinstance(record, SampleRecorded | AttemptRejected | AttemptFailed)
        is_first = is_reply and self.reached.get(step) != name
        self._add(name, StageUse(StageCounts(rows=int(is_first)), cost))
        if is_reply:
            self.reached[step] = name
        if isinstance(record, SampleRecorded):
            self._add_prediction(record, name)
        elif isinstance(record, StepCommitted):
            self._add_answer(record.certificate, spec)

    def _add(self, name: str, use: StageUse) -> None:
        self.stages[name] = self.stages.get(name, StageUse()) + use

    def _add_prediction(self, record: SampleRecorded, name: str) -> None:
        if (prediction := record.prediction) is None:
            return
        has_abstained = prediction.action == "abstain"
        counts = StageCounts.of_prediction(prediction.probability, has_abstained=has_abstained)
        self._add(name, StageUse(counts, watch=prediction.watch))
        if prediction.action == "spot_check" and record.output is not None:
            self.spot_checks[record.step] = name, record.output.digest

    def _add_answer(self, certificate: Certificate, spec: StepSpec) -> None:
        step = certificate.step
        spot_check = self.spot_checks.pop(step, None)
        # Without a reply, this commit only confirms an earlier one after a new check.
        if self.reached.pop(step, None) is None or not certificate.model:
            return
        if spot_check is not None:
            name, output = spot_check
            counts = StageCounts(spot_checks=1, differing=int(output != certificate.output))
            self._add(name, StageUse(counts))
        models = set(certificate.model.split(MODEL_SEPARATOR))
        last = certificate.tally.stage if certificate.tally else 0
        for stage in reversed(range(min(last + 1, len(spec.voters)))):
            if models.intersection(spec.voters[stage]):
                self._add(stage_name(spec, stage), StageUse(StageCounts(answered=1)))
                return

    def answers(self) -> Answers:
        """Return the result so far."""
        commits = [self.commits[at] for at in sorted(self.commits)]
        own = [Answers((model,), probability) for model, probability in commits if model]
        return replace(combine_answers(own), stages=self.stages.copy())


def watch_key(name: str, watch: Watch) -> str:
    """Return a short key for a stage of a step, which changes with its model and threshold."""
    return digest_of_parts(name.encode(), watch.id.encode()).hex()[:8]


def stage_name(spec: StepSpec, stage: int) -> str:
    """Return the name of a stage in `Answers.stages`."""
    return f"{spec.name}: {MODEL_SEPARATOR.join(spec.voters[stage])}"


def combine_answers(parts: Iterable[Answers]) -> Answers:
    """Return the answers of several steps or runs as one value."""
    models = list[str]()
    probabilities = list[float]()
    stages = dict[str, StageUse]()
    for part in parts:
        models += part.models
        if part.probability is not None:
            probabilities.append(part.probability)
        for name, use in part.stages.items():
            stages[name] = stages.get(name, StageUse()) + use
    return Answers(tuple(dict.fromkeys(models)), min(probabilities, default=None), stages)
