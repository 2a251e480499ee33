"""Runs every voter and retry of a step on a row, with a private store and without effects."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Sequence
from dataclasses import fields, replace
from functools import cached_property

from msgspec import structs

from agentraft_ray._protocol.plan import Stage
from agentraft_ray._protocol.records import (
    AttemptFailed,
    AttemptRejected,
    ChildCharged,
    OutputProposed,
    SampleRecorded,
)
from agentraft_ray._util.blocking import user_threads
from agentraft_ray._worker.compiled_pipeline import CompiledPipeline, plan_of_pipeline
from agentraft_ray._worker.field_votes import Ballots, count_fields
from agentraft_ray._worker.journal.interception import InterceptedCall, Substitute
from agentraft_ray._worker.versions import StepVersion
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.evaluation._audit.policies import Draw, Merge, Round, seats_of
from agentraft_ray.evaluation._faults.injection import Safety, TrialInterceptor
from agentraft_ray.evaluation._faults.sandbox import (
    NoVerifier,
    Sandbox,
    SandboxRun,
    check_placement,
)
from agentraft_ray.pipeline import Pipeline, Step, StepContext, Task, Vote
from agentraft_ray.taxonomy import FREE, VerdictKind, VerificationResult
from agentraft_ray.verifier.base import Verifier, VerifyInput
from agentraft_ray.verifier.calibration._verifier import ScoreLimit

__all__ = ["VoteRecorder"]

_log = logging.getLogger("agentraft_ray")

_RUN_ID = "audit"
_PASSED, _BLAMED = "audit:passed", "audit:blamed"


class _Scoring(ScoreLimit):
    """A verifier that passes nothing, and marks passes and blame in the verdict's certificate."""

    def _apply(self, verdict: VerificationResult, request: VerifyInput) -> VerificationResult:
        if verdict.kind is VerdictKind.REJECT and verdict.blame not in (None, request.step.name):
            return replace(verdict, calibration=_BLAMED)
        return super()._apply(verdict, request)


class _Rejecting(CompiledPipeline):
    """A pipeline that rejects every output of its last step, so that all retries run."""

    @cached_property
    def verifiers(self) -> tuple[Verifier, ...]:
        *earlier, last = super().verifiers
        return (*(NoVerifier() for _ in earlier), _Scoring(last, -1.0, _PASSED))


class _WithoutEffects(TrialInterceptor):
    """An interceptor that supplies the outputs of earlier steps, and stops at an effect."""

    def __init__(self, earlier: dict[str, bytes]) -> None:
        super().__init__(Safety(allowed=None))
        self.is_quiet, self.has_effect, self._earlier = True, False, earlier

    def output(self, ctx: StepContext) -> bytes | None:
        return self._earlier.get(ctx.step_name) if ctx.run_id == _RUN_ID else None

    async def result(self, call: InterceptedCall) -> Substitute | None:
        if call.is_effect:
            self.has_effect = True
            await call.abort(NonRetryableError("an audit must not perform effects"))
        return None


class VoteRecorder:
    """The recorder of one voting step's samples.

    Attributes:
        earlier: The steps on which the step depends.

    Raises:
        InvalidConfig: The step's policies cannot be replayed from separate samples.
    """

    def __init__(self, compiled: CompiledPipeline, name: str | None) -> None:
        pipeline = compiled.pipeline
        voting = [
            (position, step, step.vote)
            for position, step in enumerate(pipeline.block)
            if step.vote and step.vote.voters and name in (None, step.name)
        ]
        if len(voting) != 1 or pipeline.repeats > 1:
            raise InvalidConfig(
                "An error bound requires one step with Vote(voters=) that is not repeated, got "
                f"{len(voting) * pipeline.repeats}. Select it with --step. For one model with one "
                "retry, write Vote(voters=[[MODEL], [MODEL]])."
            )
        [(self.position, self.step, self.vote)] = voting
        self.seats = seats_of(self.vote.voters)
        self._compiled = compiled
        self._chains: list[list[list[str]]] = []
        for seat in itertools.chain(*self.seats):
            self._chains += [] if seat.retry else [[]]
            self._chains[-1].append([seat.voter])
        _check_step(self.step, compiled.versions[self.step.name])

        def parents(position: int) -> list[str]:
            return [pipeline.step_name(parent) for parent in pipeline.parents(position)]

        ancestors, pending = set[int](), [self.position]
        while pending:
            pending += (new := {*pipeline.parents(pending.pop())} - ancestors)
            ancestors |= new
        self.earlier = [
            Step(step.name, step.fn, after=parents(position), vote=_single(step.vote))
            for position, step in enumerate(pipeline.block)
            if position in ancestors
        ]
        last = replace(
            self.step, after=parents(self.position), needs_approval=False, approve_before=False
        )
        self._sandboxes = [
            _sandbox(
                compiled, [*self.earlier, replace(last, vote=Vote(voters=chain, key=self.vote.key))]
            )
            for chain in self._chains
        ]

    async def record(
        self, task: Task, earlier: dict[str, bytes]
    ) -> tuple[list[Draw], dict[bytes, bytes]]:
        """Return the sample of each seat, and the encoded outputs by digest.

        Raises:
            InvalidConfig: The step has an effect, or a service or the budget stopped a sample.
        """
        draws, outputs = [], dict[bytes, bytes]()
        for chain, sandbox in zip(self._chains, self._sandboxes, strict=True):
            run = await sandbox.run(task, _RUN_ID, interceptor := _WithoutEffects(earlier))
            if interceptor.has_effect:
                raise InvalidConfig(
                    f"step {self.step.name!r} must have no effects to be certified. Decide by vote "
                    "in one step, and act in the next."
                )
            found = self._draws(run, outputs)
            if len(found) < len(chain) and not (found and found[-1].failure):
                raise InvalidConfig(
                    f"The voter {chain[0][0]!r} must finish on every sampled row, got "
                    f"{run.result.error}. Fix the cause, and repeat the audit to continue."
                )
            draws += found + found[-1:] * (len(chain) - len(found))
        return draws, outputs

    async def merge(
        self,
        rounds: Sequence[Round],
        task: Task,
        earlier: dict[str, bytes],
        draws: Sequence[Draw],
        outputs: dict[bytes, bytes],
        known: dict[bytes, Draw],
    ) -> Merge:
        """Count recorded samples by field, and verify the merged output.

        A new output is added to `outputs`, and its verdict to `known`.

        Raises:
            InvalidConfig: A service or the budget stopped the verifier.
        """
        usable = [outputs[draw.output] if draw.key else None for draw in draws]
        stages = [
            Ballots(
                Stage(0, tuple(seat.voter for seat in seats), margin),
                [(seat.voter, usable[seat.number]) for seat in seats[:drawn]],
            )
            for seats, margin, drawn in rounds
        ]
        function, limits = self._compiled.functions[self.position], self._compiled.limits
        count = await user_threads.run(
            count_fields, stages, function, task, limits.max_payload_bytes
        )
        if count.key is None or count.data is None:
            return Merge(count.wanted)
        closest = draws[rounds[0].seats[count.closest].number]
        if count.data == outputs[closest.output]:
            return Merge(0, closest, count.closest)
        if closest.evidence:
            return Merge(is_known=False)
        if count.data not in known:
            interceptor = _WithoutEffects({**earlier, self.step.name: count.data})
            run = await self._sandboxes[0].run(task, _RUN_ID, interceptor)
            if not (found := self._draws(run, outputs)):
                raise InvalidConfig(
                    f"The verifier must finish on every merged output, got {run.result.error}. Fix "
                    "the cause, and repeat the audit to continue."
                )
            known[count.data] = found[0]
        return Merge(0, known[count.data], count.closest)

    def _draws(self, run: SandboxRun, outputs: dict[bytes, bytes]) -> list[Draw]:
        """Return the sample of each stage that has ended."""
        draws, draw, step, recording = [], Draw(), len(self.earlier), run.recording
        of_children = FREE
        for position, record in enumerate(recording.records):
            match record:
                case ChildCharged() if record.step == step:
                    of_children += record.added.cost
                    continue
                case SampleRecorded(output=output) if record.step == step and output:
                    outputs[output.digest] = recording.data(output)
                    evidence = recording.state_at(position + 1).trace_of(step).evidence
                    draw = Draw(output.digest, evidence, record.key, has_fields=record.has_fields)
                    continue
                case AttemptFailed() if record.step == step:
                    if record.final or record.cause == "no_majority":
                        failure = record.message if record.final else ""
                        draws.append(Draw(failure=failure, usd=(record.cost + of_children).usd))
                case AttemptRejected(certificate=verdict) | OutputProposed(certificate=verdict) if (
                    verdict is not None and verdict.step == step
                ):
                    has_passed = verdict.calibration == _PASSED
                    draws.append(
                        structs.replace(
                            draw,
                            score=verdict.confidence if has_passed else None,
                            verdict="" if verdict.is_disagreement else verdict.kind,
                            blames=step > 0 and verdict.calibration == _BLAMED,
                            usd=(record.cost + of_children).less(verdict.cost or FREE).usd,
                            verdict_usd=(verdict.cost or FREE).usd,
                        )
                    )
                case _:
                    continue
            draw, of_children = Draw(), FREE
        return draws


def _single(vote: Vote | None) -> Vote | None:
    """Return a vote of one sample, because `llm` requires a voter if it has no model."""
    return Vote(voters=[vote.voters[0][:1]]) if vote and vote.voters else None


def _sandbox(compiled: CompiledPipeline, steps: list[Step]) -> Sandbox:
    pipeline = Pipeline(steps, compiled.pipeline.name)
    check_placement(pipeline)
    settings = replace(compiled.settings, on_undecided="fail", max_rollback_depth=0)
    plan = plan_of_pipeline(pipeline, compiled.verifier, settings)
    changed = replace(compiled, pipeline=pipeline, plan=plan, definition=b"")
    return Sandbox(_Rejecting(*(getattr(changed, field.name) for field in fields(changed))))


def _check_step(step: Step, version: StepVersion) -> None:
    subject = f"To be certified, step {step.name!r} must"
    if callable(step.needs_approval):
        raise InvalidConfig(
            f"{subject} not have a needs_approval function. Use a verifier that abstains instead."
        )
    if step.version or not version.code:
        return
    if not version.has_source:
        raise InvalidConfig(
            f"{subject} have a version, because its code is not in a file. Set Step(version=), and "
            "change it whenever the code or the data that it reads changes."
        )
    _log.warning(
        "Step %r declares no version, so any edit of its module or of the modules that it imports "
        "will end its error bound, even adding calibration= there. To avoid that, set "
        "Step(version=) and draw a new sample before you label.",
        step.name,
    )
