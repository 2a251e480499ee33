"""Completes and verifies the samples of a vote, with a private store and without effects.

Each voter runs alone on the real runtime, and every output is rejected, so that all retries run
with their real hints. Policies can then be replayed without further calls.
"""

import itertools
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from functools import cached_property

from msgspec import structs

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, plan_of_pipeline
from agentraft_ray._core.compiler.interceptor import current_interceptor
from agentraft_ray._core.protocol.data.plan import Stage
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    CallRecorded,
    ChildCharged,
    OutputProposed,
    SampleRecorded,
)
from agentraft_ray._core.worker.field_votes import Ballots, count_fields
from agentraft_ray._core.worker.journal.interception import (
    InterceptedCall,
    Substitute,
)
from agentraft_ray._util.blocking import user_threads
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.evaluation._audit.policies import Draw, Merge, Round, plan_samples
from agentraft_ray.evaluation._audit.step_log import StoredReply, check_declared
from agentraft_ray.evaluation._faults.injection import Safety, TrialInterceptor
from agentraft_ray.evaluation._faults.sandbox import (
    NoVerifier,
    Sandbox,
    SandboxRun,
    check_placement,
)
from agentraft_ray.pipeline import Pipeline, Step, StepContext, Task, Vote
from agentraft_ray.pipeline._prompt import may_abstain
from agentraft_ray.taxonomy import FREE, VerificationResult
from agentraft_ray.verifier._base import Verifier, VerifyInput, nonblocking
from agentraft_ray.verifier._fleet import uses_fleet
from agentraft_ray.verifier.calibration._verifier import ScoreLimit

_RUN_ID = "audit"
_PASSED = "audit:passed"


class _Scoring(ScoreLimit):
    """A verifier that passes nothing, and marks passes in the verdict's certificate."""

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        interceptor = current_interceptor.get()
        assert isinstance(interceptor, _WithoutEffects)
        if reply := interceptor.stored.get(request.attempt):
            request = replace(request, calls=reply.calls)
        return await super().verify(request)

    def verify_now(self, request: VerifyInput) -> None:
        """Return None, so that `verify` adds the calls of a stored sample."""


class _Rejecting(CompiledPipeline):
    """A pipeline that rejects every output of its last step, so that all retries run."""

    @cached_property
    def verifiers(self) -> tuple[Verifier, ...]:
        *earlier, last = super().verifiers
        return (*(NoVerifier() for _ in earlier), _Scoring(last, -1.0, _PASSED))


class _WithoutEffects(TrialInterceptor):
    """An interceptor that supplies earlier outputs and stored samples, and stops at an effect."""

    def __init__(self, earlier: dict[str, bytes], stored: Sequence[StoredReply] = ()) -> None:
        super().__init__(Safety(allowed=None))
        self.is_quiet = True
        self.has_effect = False
        self._earlier = earlier
        self.stored = dict(enumerate(stored))  # By attempt.
        self.supplies_samples = bool(stored)

    def output(self, ctx: StepContext) -> bytes | None:
        if ctx.run_id != _RUN_ID:
            return None
        reply = self.stored.get(ctx.attempt)
        return self._earlier.get(ctx.step_name, reply.data if reply else None)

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

    def __init__(self, compiled: CompiledPipeline, position: int) -> None:
        pipeline = compiled.pipeline
        self.position = position
        self.step = pipeline.block[position]
        assert self.step.vote is not None
        self.vote = self.step.vote
        if self.step._first_stages:
            raise InvalidConfig(
                f"A certified step must have no stage that may abstain, got "
                f"{', '.join(self.step._first_stages)}. Audit the batch without --all-voters."
            )
        if uses_fleet(compiled.verifier_of(position)):
            raise InvalidConfig(
                "A certified vote must not use a FleetVerifier, because the audit verifies samples "
                "in its own process. Pass the deployed verifier itself."
            )
        self.planned_samples = plan_samples(self.vote.voters)
        self._compiled = compiled
        self._chains: list[list[list[str]]] = []
        for planned in itertools.chain(*self.planned_samples):
            self._chains += [] if planned.retry else [[]]
            self._chains[-1].append([planned.voter])

        def parents(position: int) -> list[str]:
            return [pipeline.step_name(parent) for parent in pipeline.parents(position)]

        ancestors = {*compiled.plan.ancestors(position)}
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
        self, task: Task, earlier: dict[str, bytes], stored: Mapping[tuple[str, int], StoredReply]
    ) -> tuple[list[Draw], dict[bytes, bytes]]:
        """Return the draw of each planned sample, and the encoded outputs by digest.

        A voter is not called if its sample is among the `stored` replies, by their `sample_key`.

        Raises:
            InvalidConfig: The step has an effect, or a service or the budget stopped a sample.
        """
        draws = []
        outputs = dict[bytes, bytes]()
        counts = Counter[str]()
        for chain, sandbox in zip(self._chains, self._sandboxes, strict=True):
            [voter] = chain[0]
            replies = [stored.get((voter, counts[voter] + retry)) for retry in range(len(chain))]
            counts[voter] += len(chain)
            if len(chain) == 1 and replies[0] and replies[0].data is None:
                draws.append(Draw(usd=replies[0].cost.usd))  # The voter has raised an error.
                continue
            reused = [*filter(None, itertools.takewhile(lambda one: one and one.data, replies))]
            run = await sandbox.run(task, _RUN_ID, interceptor := _WithoutEffects(earlier, reused))
            if interceptor.has_effect or any(reply.has_effects for reply in reused):
                raise InvalidConfig(
                    f"step {self.step.name!r} must have no effects to be certified. Decide by vote "
                    "in one step, and act in the next."
                )
            found = self._draws(run, outputs)
            has_ended = found and (found[-1].failure or not found[-1].is_retryable)
            if len(found) < len(chain) and not has_ended:
                raise InvalidConfig(
                    f"The voter {voter!r} must finish on every sampled row, got "
                    f"{run.result.error}. Fix the cause, and repeat the audit to continue."
                )
            for at, (draw, reply) in enumerate(zip(found, reused, strict=False)):
                found[at] = structs.replace(draw, evidence=reply.trace.evidence, usd=reply.cost.usd)
            draws += found + found[-1:] * (len(chain) - len(found))
        return draws, outputs

    async def merge(
        self,
        stage: Round,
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
        ballots = Ballots(
            Stage(0, tuple(planned.voter for planned in stage.planned_samples), stage.margin),
            [
                (planned.voter, usable[planned.number])
                for planned in stage.planned_samples[: stage.drawn]
            ],
        )
        function = self._compiled.functions[self.position]
        limits = self._compiled.limits
        count = await user_threads.run(
            count_fields, ballots, function, task, limits.max_payload_bytes
        )
        if count.key is None or count.data is None:
            return Merge(count.wanted)
        closest = draws[stage.planned_samples[count.closest].number]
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
        draws = []
        draw = Draw()
        step = len(self.earlier)
        recording = run.recording
        of_children = FREE
        for position, record in enumerate(recording.records):
            match record:
                case CallRecorded(kind="run", stage="began"):
                    check_declared(record, self.step.name)
                    continue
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
                    verdict is not None and verdict.step == step and verdict.kind != "fault"
                ):
                    has_passed = verdict.calibration == _PASSED
                    draws.append(
                        structs.replace(
                            draw,
                            score=verdict.score if has_passed else None,
                            is_retryable=verdict.is_retryable,
                            verdict="" if verdict.is_disagreement else verdict.kind,
                            blames=self._compiled.plan.policies.rollback_on_failure
                            and isinstance(record, AttemptRejected)
                            and 0 <= record.blame < step,
                            usd=(record.cost + of_children).less(verdict.cost or FREE).usd,
                            verdict_usd=(verdict.cost or FREE).usd,
                        )
                    )
                case _:
                    continue
            draw = Draw()
            of_children = FREE
        return draws


def _single(vote: Vote | None) -> Vote | None:
    """Return a vote of one sample, because `llm` requires a voter if it has no model."""
    if vote is None or not vote.voters:
        return None
    first = [stage for stage in vote.voters if may_abstain(stage[0])]
    return Vote(voters=first or [vote.voters[0][:1]])


def _sandbox(compiled: CompiledPipeline, steps: list[Step]) -> Sandbox:
    pipeline = Pipeline(steps, compiled.pipeline.name)
    check_placement(pipeline)
    settings = replace(compiled.settings, on_undecided="fail", rollback_on_failure=False)
    plan = plan_of_pipeline(pipeline, compiled.verifier, settings)
    changed = replace(compiled, pipeline=pipeline, plan=plan, definition=b"")
    return Sandbox(_Rejecting(*(getattr(changed, field.name) for field in fields(changed))))
