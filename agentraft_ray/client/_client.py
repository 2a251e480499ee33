"""The client: every log of a store, for people and programs that read runs and decide about them.
Runs no step.

It reads the store and writes to inboxes, from any process, wherever the runs execute; only
cancelling a run without an owner, forking and pruning change logs from here, each under the store's
own rules.
"""

from __future__ import annotations

import contextlib
import time
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from typing import Any

from agentraft_ray._identity import check_run_id
from agentraft_ray._protocol.plan import Plan
from agentraft_ray._protocol.state import RunState
from agentraft_ray._runtime.commands import (
    added_parents,
    answer_command,
    approval_command,
    asking_run,
    cancel_command,
    command_event,
    end_children,
    end_unattended,
    is_undecided,
    open_question,
    push,
    reopen,
    wake_command,
    wake_parent,
)
from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray._runtime.forking import fork
from agentraft_ray._runtime.lease import Owner
from agentraft_ray._runtime.log_watcher import LogWatcher
from agentraft_ray._runtime.observers import logged_events
from agentraft_ray._runtime.outputs import RunOutputs, types_in_log
from agentraft_ray._runtime.recovery import changed_pipeline, refuse_unreadable
from agentraft_ray._runtime.run_log import RunLogs, is_partial
from agentraft_ray._runtime.traces import ActionCache, CallReader
from agentraft_ray.batch._batch import AsyncBatch, list_batches
from agentraft_ray.batch._results import BatchStatus
from agentraft_ray.checkpoint._codec import decode_output
from agentraft_ray.checkpoint.base import (
    ArchiveReport,
    Command,
    PruneReport,
    RunMeta,
    RunStore,
    prune,
)
from agentraft_ray.checkpoint.encryption import Cipher, NoCipher
from agentraft_ray.client import _audit as auditing
from agentraft_ray.client._cases import cases_of_run
from agentraft_ray.client._change_feed import ChangeFeed
from agentraft_ray.client._outputs import output_at, output_now, rejected_outputs
from agentraft_ray.client._scoreboard import StoreScores
from agentraft_ray.client._subscriptions import ENDORSE, FoldCache, RunFold, follow, refuse_absent
from agentraft_ray.client._summaries import RunFilter, list_page, summaries_of
from agentraft_ray.client._traces import trace_of_attempt
from agentraft_ray.client._transcripts import Transcript, transcript
from agentraft_ray.client._views import (
    CHILD_RUNS_SHOWN_MAX,
    STEPS_SHOWN_MAX,
    OutputView,
    RunPage,
    RunSummary,
    RunView,
    Timeline,
    WaitView,
    run_view,
    timeline,
    waits_of,
)
from agentraft_ray.errors import (
    AgentRaftError,
    FingerprintMismatch,
    InvalidConfig,
    RunExpired,
    RunIdConflict,
    RunNotFound,
    StoreUnavailable,
)
from agentraft_ray.events import Event, event_of
from agentraft_ray.limits import Budget, Limits
from agentraft_ray.result import Commits, RunResult, result_of
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier.calibration import LabelledCase

__all__ = ["Client"]

_FOLDS_MAX = 64
_ANY = RunFilter()


class Client:
    """The runs of `store`, which its creator opens and closes; `cipher` decrypts its logs. For one
    event loop.

    `lease_ttl_s` is the lease under which this process claims runs, in seconds.

    Every call raises InvalidConfig for a run id that cannot be one, RunNotFound for one that is not
    there, RunExpired where only a tombstone is left, and StoreUnavailable.
    """

    def __init__(
        self,
        store: RunStore,
        cipher: Cipher | None = None,
        *,
        lease_ttl_s: float = Limits.lease_ttl_s,
    ) -> None:
        self.store = store
        self.logs = RunLogs(store, cipher or NoCipher())
        self.lease_ttl_s = lease_ttl_s
        self.watch = LogWatcher(store)
        self.change_feed = ChangeFeed(self.logs)
        self.scores = StoreScores(self.logs)
        self._actions = ActionCache()
        self._folds = FoldCache(self.logs, _FOLDS_MAX)

    async def close(self) -> None:
        """Stop watching. The store stays open."""
        await self.watch.close()
        await self.change_feed.close()
        await self.scores.close()

    # --- looking ---

    async def page(
        self, wanted: RunFilter = _ANY, *, limit: int = 50, after: str | None = None
    ) -> RunPage:
        """Runs, newest first, those that have not finished before the others; `after` = `next` of
        the page before.
        """
        return await list_page(self.logs, wanted, limit, after)

    async def summary(self, run_id: str) -> RunSummary:
        """One run on one line."""
        meta = await refuse_absent(self.logs, check_run_id(run_id))
        [found] = await summaries_of(self.logs, [(run_id, meta)])
        return found

    async def result(self, run_id: str, compiled: CompiledPipeline | None = None) -> RunResult:
        """Return the current state of a run. Outputs have the types that the steps of `compiled`
        declare, or are plain data without it.
        """
        started, commits = time.perf_counter(), Commits()
        state = await self.logs.fold(check_run_id(run_id), lambda _, record: commits.note(record))
        return await result_of(state, self.outputs_of(state, compiled), commits, started)

    def outputs_of(self, state: RunState, compiled: CompiledPipeline | None) -> RunOutputs:
        """Return the reader of the outputs of a run that may have been started with another version
        of `compiled`.
        """
        types = types_in_log(state, [] if compiled is None else compiled.output_types)
        return RunOutputs(state, types, self.store, self.logs.cipher)

    async def has_ended(self, run_id: str) -> bool:
        """Return True if the run has finished, even if its log has expired."""
        return (await self.logs.meta(check_run_id(run_id))).status == "finished"

    async def refuse_changed(
        self, run_id: str, compiled: CompiledPipeline, *, even_finished: bool = False
    ) -> None:
        """Raise FingerprintMismatch if a run was admitted with another pipeline, or has outputs
        that this pipeline cannot read.

        A finished run is answered from its log with any pipeline, so it is checked only with
        `even_finished`.
        """
        admitted = await self.logs.admitted_plan(check_run_id(run_id))
        if not even_finished and await self.has_ended(run_id):
            return
        if admitted.fingerprint != compiled.plan.fingerprint:
            error = changed_pipeline(admitted, compiled.plan)
            raise FingerprintMismatch(f"run {run_id}: {error}", run_id=run_id, **error.fields)
        await refuse_unreadable(self.logs, run_id, compiled)

    async def summaries(self, run_ids: Sequence[str]) -> list[RunSummary]:
        """Some runs on one line each; those that are not there, or have expired, are left out."""
        wanted = list(dict.fromkeys(map(check_run_id, run_ids)))
        found = []
        for run_id, meta in zip(wanted, await self.store.metas(wanted), strict=True):
            if isinstance(meta, StoreUnavailable):
                raise meta
            if isinstance(meta, RunMeta) and not meta.expired:
                found.append((run_id, meta))
        return await summaries_of(self.logs, found)

    async def view(self, run_id: str, *, steps_from: int = 0, steps_count: int = 100) -> RunView:
        """One run in full, with `steps_count` of its steps. Raises LogCorrupted."""
        if steps_from < 0 or not 0 <= steps_count <= STEPS_SHOWN_MAX:
            raise InvalidConfig(
                f"a view shows up to {STEPS_SHOWN_MAX} steps from some step on, not {steps_count} "
                f"from {steps_from}"
            )
        meta = await refuse_absent(self.logs, check_run_id(run_id))
        owner_alive = meta.status == "open" and await self.store.lease_alive(meta.token.owner)
        fold = await self._current(run_id)
        actions = await CallReader(self.store, self.logs.cipher, run_id).actions(
            fold.state, self._actions
        )
        view = run_view(
            fold,
            meta,
            actions,
            owner_alive=owner_alive,
            steps_from=steps_from,
            steps_count=steps_count,
        )
        return replace(view, child_waits=await self._child_waits(fold.state))

    async def _child_waits(self, state: RunState) -> tuple[WaitView, ...]:
        """Return the decisions that the waiting descendants of a run need."""
        found: list[tuple[WaitView, ...]] = []
        pending = await self._waiting_children(state)
        while pending and len(found) < CHILD_RUNS_SHOWN_MAX:
            child = (await self._current(pending.pop(0))).state
            if waits := waits_of(child):
                found.append(waits)
            pending[:0] = await self._waiting_children(child)
        return tuple(wait for waits in found for wait in waits)

    async def _waiting_children(self, state: RunState) -> list[str]:
        children = list(state.children) if state.finished is None else []
        metas = await self.store.metas(children) if children else []
        return [
            child
            for child, meta in zip(children, metas, strict=True)
            if isinstance(meta, RunMeta) and meta.status == "parked"
        ]

    async def ancestors(self, run_id: str) -> list[str]:
        """Return the ids of a run's parent, that run's parent, and so on. A child continues when
        its last ancestor is resumed.
        """
        found = [check_run_id(run_id)]
        with contextlib.suppress(RunNotFound, RunExpired):
            while parent := await self._parent_of(found[-1]):
                if parent in found:
                    break
                found.append(parent)
        return found[1:]

    async def _parent_of(self, run_id: str) -> str:
        """Return the parent of a run or, once that has ended, an unfinished fork that shares the
        run.
        """
        parent = (await self.logs.first_record(run_id)).task.parent
        parents = [parent, *await added_parents(self.logs, run_id)] if parent else []
        metas = await self.store.metas(parents) if len(parents) > 1 else []
        return next(
            (
                one
                for one, meta in zip(parents, metas, strict=False)
                if isinstance(meta, RunMeta) and meta.status != "finished"
            ),
            parent,
        )

    async def timeline(self, run_id: str, *, start: int = 0, count: int = 200) -> Timeline:
        """The records of a run from a position on. Raises LogCorrupted."""
        return await timeline(self.logs, check_run_id(run_id), start, count)

    async def output(
        self,
        run_id: str,
        step: str = "",
        *,
        position: int = -1,
        start: int = 0,
        count: int | None = None,
    ) -> OutputView:
        """What a step has made: the output that waits for a decision, else the one that is
        committed. With `position`, the output that this record of the log is about, also one that
        was rejected, if it was kept (`wrap(keep_rejected=True)`); at 0 the task's inputs. Its
        `text` has the `count` characters from `start` on.

        Raises AgentRaftError for none, InvalidConfig where neither is named.
        """
        await refuse_absent(self.logs, check_run_id(run_id))
        state = (await self._current(run_id)).state
        if position >= 0:
            return await output_at(self.logs, state, position, (start, count))
        if not step:
            raise InvalidConfig("which output? Name a step, or a position in the log")
        return await output_now(self.logs, state, _index_of(state, step), (start, count))

    async def trace(
        self, run_id: str, step: str, attempt: int | None = None
    ) -> tuple[TracedCall, ...]:
        """Return the calls of one attempt at a step, as its verifier receives them in
        `VerifyInput.calls`.

        Args:
            run_id: The run.
            step: The name of the step.
            attempt: The number of the attempt, starting at 0, or None for the latest one. It may
                have been committed, rejected or rolled back, have failed, or still be running.

        Raises:
            AgentRaftError: The run has no such step or attempt.
            LogCorrupted: A record or blob is missing or damaged.
        """
        await refuse_absent(self.logs, check_run_id(run_id))
        return await trace_of_attempt(
            self.logs, run_id, _index_of((await self._current(run_id)).state, step), attempt
        )

    async def transcript(
        self,
        run_id: str,
        step: str,
        attempt: int | None = None,
        *,
        start: int = 0,
        count: int | None = None,
        max_chars: int | None = None,
    ) -> Transcript:
        """Return the trace of one attempt as JSON data, with the verdicts of guards and the
        attempt's outcome.

        Args:
            run_id: The run.
            step: The name of the step.
            attempt: See `trace`.
            start: The index of the first call to return.
            count: The maximum number of calls, or None for all.
            max_chars: The length to which the arguments and the result of each call are shortened,
                or None for no limit.

        Raises:
            AgentRaftError: The run has no such step or attempt.
            LogCorrupted: A record or blob is missing or damaged.
        """
        await refuse_absent(self.logs, check_run_id(run_id))
        index = _index_of((await self._current(run_id)).state, step)
        return await transcript(
            self.logs, run_id, index, attempt, start=start, count=count, max_chars=max_chars
        )

    async def rejected(self, run_id: str) -> list[OutputView]:
        """The rejected outputs of a run that were kept (`wrap(keep_rejected=True)`), each with its
        verdict: the last 100, oldest first.
        """
        await refuse_absent(self.logs, check_run_id(run_id))
        return await rejected_outputs(self.logs, (await self._current(run_id)).state)

    async def labelled_cases(
        self, run_ids: Sequence[str] | None = None, *, trust_verifiers: bool = False
    ) -> list[LabelledCase]:
        """Return the outputs that humans approved or denied, as cases for `Calibration.measure`.

        Args:
            run_ids: The runs to read. By default, all finished runs.
            trust_verifiers: Also return outputs that only a verifier passed or rejected. These
                labels repeat that verifier's errors.
        """
        run_ids = await self.store.finished_runs() if run_ids is None else run_ids
        cases = [
            case
            for run_id in run_ids
            for case in await cases_of_run(self.logs, check_run_id(run_id))
        ]
        return [case for case in cases if trust_verifiers or case.is_reviewed]

    async def events(self, run_id: str, after: str | None = None) -> AsyncIterator[Event]:
        """The events of a run as its log has them now; see `Coordinator.events`."""
        async for event in logged_events(self.logs, check_run_id(run_id), after):
            yield event

    def follow(self, run_id: str, after: str | None = None) -> AsyncIterator[Event]:
        """The events of a run and those that come, to its end; `after` = the id of the last one
        that is known. Each comes once.
        """
        return follow(self.logs, self.watch, check_run_id(run_id), after)

    async def audit(self, run_id: str) -> auditing.AuditReport:
        """See `client.audit`; what is wrong with the log is in the report."""
        return await auditing.audit(self.logs, check_run_id(run_id))

    async def export(self, run_id: str) -> str:
        """The log as text that can be audited anywhere. Raises LogCorrupted."""
        return await auditing.export(self.logs, check_run_id(run_id))

    # --- batches ---

    def batch(self, name: str) -> AsyncBatch:
        """Return an existing batch, to read, export and decide about its rows.

        Its methods raise `BatchNotFound` if the store has no batch of that name.
        """
        return AsyncBatch(self, name)

    async def batches(self) -> list[BatchStatus]:
        """Return the stored counters of all batches, newest first."""
        return await list_batches(self)

    # --- deciding ---

    async def approve(
        self,
        run_id: str,
        step: str,
        *,
        by: str = "",
        note: str = "",
        digest: str | None = "",
        command_id: str = "",
    ) -> None:
        """Approve what the run waits for at `step`; with `digest` (hex) only if it is that output,
        with None only if it is no output but that the step may run. The run's coordinator finds it.

        Raises AgentRaftError if the step waits for no decision, or for one about another output. A
        `command_id` of the caller's own makes it safe to ask again.
        """
        await self._decide(run_id, "approve", step, by, note, digest, command_id)

    async def awaited(self, run_id: str, step: str, digest: str = "") -> tuple[Any, str | None]:
        """The output that waits for a decision at `step`, as plain data, and its digest; (None,
        None) where none does.

        Raises AgentRaftError where it is another one than `digest` says.
        """
        await refuse_absent(self.logs, check_run_id(run_id))
        state = (await self._current(run_id)).state
        proposal = state.proposed.get(_index_of(state, step))
        _refuse_another(state, step, digest)
        if proposal is None:
            return None, None
        payload = proposal.output
        data = (
            payload.data
            if payload.data is not None
            else await self.logs.blob(run_id, payload.digest)
        )
        return None if data is None else decode_output(data), payload.digest.hex()

    async def endorse(
        self,
        run_id: str,
        step: str,
        *,
        by: str,
        note: str = "",
        digest: str | None = "",
        command_id: str = "",
    ) -> frozenset[str]:
        """Record that `by` approves what waits at `step`, without effect on the run; returns
        everyone who has approved exactly that.

        For servers that want several people to approve one thing. Raises as `approve` does.
        """
        await self._decide(run_id, ENDORSE, step, by, note, digest, command_id)
        return await self._endorsers(
            run_id, by, lambda state: approval_command(state, ENDORSE, step, by, note)
        )

    async def _endorsers(
        self, run_id: str, by: str, command: Callable[[RunState], Command]
    ) -> frozenset[str]:
        waits = await self.store.inbox(run_id)  # first: what leaves it is in the log
        inbox = [command_event(run_id, waiting, self.logs.cipher) for waiting in waits]
        fold = await self._current(run_id)
        wanted = command_event(run_id, command(fold.state), NoCipher())
        about = (wanted.step, wanted.lineage, wanted.output)
        waiting = {
            one.by
            for one in inbox
            if one.kind == ENDORSE and (one.step, one.lineage, one.output) == about
        }
        return frozenset({by} | waiting | fold.endorsed.get(about, set()))

    async def deny(
        self,
        run_id: str,
        step: str,
        *,
        by: str = "",
        note: str = "",
        digest: str = "",
        command_id: str = "",
    ) -> None:
        """Refuse it: the output is discarded and `note` becomes the hint of the retry; refusing to
        start a step ends the run.
        """
        await self._decide(run_id, "deny", step, by, note, digest, command_id)

    async def answer(
        self, run_id: str, answer: str, *, question: str = "", by: str = "", command_id: str = ""
    ) -> None:
        """Answer a question of the run or of one of its child runs; see `Coordinator.answer`.

        A request with a `command_id` is safe to repeat.
        """
        if await self.has_command(run_id, command_id):
            await wake_parent(
                self.logs, (await self.logs.first_record(run_id)).task.parent, run_id, command_id
            )
        else:
            await self.answer_exactly(
                run_id, await self.question(run_id, question), answer, by=by, command_id=command_id
            )

    async def question(self, run_id: str, question: str = "") -> WaitView:
        """Return the open question of the run or its child runs that has this id or text, or the
        only one.

        Raises AgentRaftError unless exactly one question matches.
        """
        await refuse_absent(self.logs, check_run_id(run_id))
        asking = await asking_run(self.logs, (await self._current(run_id)).state, question)
        question_id = open_question(asking, question)[1].hex()
        return next(wait for wait in waits_of(asking) if wait.digest == question_id)

    async def answer_exactly(
        self, run_id: str, asked: WaitView, answer: str, *, by: str = "", command_id: str = ""
    ) -> None:
        """Answer the result of `question(run_id)`, and never another question. Raises
        AgentRaftError if it is no longer open.
        """
        await self._answer(
            asked.run_id, lambda state: answer_command(state, answer, asked.digest, by), command_id
        )
        # So that a repeated request cannot answer the question of another child.
        if command_id and asked.run_id != run_id:
            await push(self.logs, run_id, _named(wake_command(), command_id))

    async def has_command(self, run_id: str, command_id: str) -> bool:
        """Return True if the run has received a command with this id. Always False for ""."""
        if not command_id:
            return False
        await refuse_absent(self.logs, check_run_id(run_id))
        # First: a command that leaves the inbox is in the log.
        waiting = {command.id for command in await self.store.inbox(run_id)}
        return command_id in waiting or command_id in (await self._current(run_id)).state.commands

    async def endorse_answer(
        self, run_id: str, answer: str, *, question: str = "", by: str, command_id: str = ""
    ) -> frozenset[str]:
        """As `endorse`, for the answer to a question: everybody who would answer the same."""

        def command(state: RunState) -> Command:
            return answer_command(state, answer, question, by, endorses=ENDORSE)

        await self._answer(run_id, command, command_id)
        return await self._endorsers(run_id, by, command)

    async def _answer(
        self, run_id: str, command: Callable[[RunState], Command], command_id: str
    ) -> None:
        await refuse_absent(self.logs, check_run_id(run_id))
        state = (await self._current(run_id)).state
        if not command_id or command_id not in state.commands:
            await push(self.logs, run_id, _named(command(state), command_id))

    async def cancel(
        self,
        run_id: str,
        *,
        by: str = "",
        command_id: str = "",
        by_parent: bool = False,
        on_event: Callable[[Event], None] | None = None,
    ) -> bool:
        """Cancel a run. A finished run is unchanged, and a run that no coordinator is executing is
        ended by this call.

        Args:
            by: The name to record in the log.
            command_id: An id that makes the request safe to repeat.
            by_parent: See `Coordinator.cancel`.
            on_event: Receives the events of a run that this call ends.

        Returns:
            True if the run has ended, or False if its coordinator will end it.
        """
        meta = await refuse_absent(self.logs, check_run_id(run_id))
        if meta.status == "finished":
            return True
        await push(self.logs, run_id, _named(cancel_command(by, by_parent=by_parent), command_id))
        if meta.status == "open" and await self.store.lease_alive(meta.token.owner):
            return False
        tell = (
            None
            if on_event is None
            else lambda state, announce: on_event(event_of(run_id, state.plan, announce))
        )
        async with Owner(self.store, self.lease_ttl_s, "client-") as owner:
            if not await end_unattended(
                self.logs, owner.id, run_id, poll_s=self.watch.poll_s, tell=tell
            ):
                return False
            # The owner of a waiting run may have taken the command first. It only sends a command
            # to each child run.
            await end_children(
                self.logs, owner.id, (await self._current(run_id)).state, poll_s=self.watch.poll_s
            )
        return True

    async def retry(
        self, run_id: str, *, budget: Budget | None = None, by: str = "", fresh: bool = False
    ) -> None:
        """Reopen a failed or cancelled run; see `Coordinator.retry`. It runs when it is resumed."""
        await refuse_absent(self.logs, check_run_id(run_id))
        await reopen(self.logs, run_id, budget=budget, by=by, fresh=fresh)

    async def fork(
        self,
        run_id: str,
        step: str,
        *,
        new_id: str | None = None,
        plan: Plan | None = None,
        new_keys: bool = False,
    ) -> str:
        """A new run that shares what `run_id` has done but for `step` and what needs it; its id. It
        runs when it is resumed.

        It has the same pipeline, or that of `plan`, and the same idempotency keys, or `new_keys`.
        With a `new_id` it is safe to ask again. Raises RunIdConflict where that is another run or
        another fork, AgentRaftError for an unknown step, FingerprintMismatch.
        """
        await refuse_absent(self.logs, check_run_id(run_id))
        if plan is None:
            plan = await self.logs.admitted_plan(run_id)
            if plan.index_of(step) is None:
                raise AgentRaftError(
                    f"run {run_id}: pipeline {plan.spec.name!r} has no step {step!r} to fork at",
                    run_id=run_id,
                    step=step,
                )
        wanted = check_run_id(new_id or f"{run_id[:115]}-{uuid.uuid4().hex[:12]}")
        async with Owner(self.store, self.lease_ttl_s, "client-") as owner:
            try:
                await fork(self.logs, run_id, step, wanted, plan, owner.id, new_keys=new_keys)
            except RunIdConflict:
                if new_id is None or not await self._is_fork_at(wanted, run_id, step):
                    raise
        return wanted

    async def archive(self, *, older_than_s: float = 0) -> ArchiveReport:
        """Move finished runs to the archive now, instead of waiting until they fill a file. See
        `RunStore.archive_finished`.
        """
        return await self.store.archive_finished(older_than_s)

    async def prune(self, *, older_than_s: float = 0, dry_run: bool = False) -> PruneReport:
        """Remove the logs of finished runs; their tombstones stay."""
        return await prune(self.store, older_than_s=older_than_s, dry_run=dry_run)

    # --- what they are made of ---

    async def _current(self, run_id: str) -> RunFold:
        fold = await self._folds.current(run_id)
        if not fold.state.index:
            await refuse_absent(self.logs, run_id)  # it has expired since it was looked at
            raise AgentRaftError(f"run {run_id}: its log is gone from the store", run_id=run_id)
        return fold

    async def _decide(
        self,
        run_id: str,
        kind: str,
        step: str,
        by: str,
        note: str,
        digest: str | None,
        command_id: str,
    ) -> None:
        await refuse_absent(self.logs, check_run_id(run_id))
        state = (await self._current(run_id)).state
        if command_id and command_id in state.commands:
            return
        if is_undecided(state, step):  # it has failed because it may ask no one
            await reopen(self.logs, run_id, by=by, anew=False)
            state = (await self._current(run_id)).state
        if state.finished is not None:
            raise AgentRaftError(
                f"run {run_id} has finished; there is nothing left to {kind}", run_id=run_id
            )
        command = _named(approval_command(state, kind, step, by, note), command_id)
        _refuse_another(state, step, digest)
        if not await push(self.logs, run_id, command) and not command_id:
            raise AgentRaftError(
                f"run {run_id} has finished; there is nothing left to {kind}", run_id=run_id
            )

    async def _is_fork_at(self, run_id: str, origin: str, step: str) -> bool:
        """Whether a run is a fork of `origin` at `step` that was copied to its end."""
        meta, first = await refuse_absent(self.logs, run_id), await self.logs.first_record(run_id)
        is_whole = first.forked_from is not None and not is_partial(first.forked_from, meta)
        return (
            is_whole
            and first.forked_from is not None
            and (first.forked_from[0], first.forked_at) == (origin, step)
        )


def _refuse_another(state: RunState, step: str, digest: str | None) -> None:
    """Raise if another output waits for a decision than `digest` names; "" accepts any, None means
    that there is no output yet.
    """
    proposal = state.proposed.get(_index_of(state, step))
    if digest != "" and digest != (None if proposal is None else proposal.output.digest.hex()):
        meant = "none" if digest is None else f"{digest[:16]}..."
        raise AgentRaftError(
            f"run {state.run_id}: step {step!r} waits for a decision about another output than "
            f"{meant}; look at it first",
            run_id=state.run_id,
            step=step,
        )


def _index_of(state: RunState, step: str) -> int:
    index = state.plan.index_of(step)
    if index is None:
        raise AgentRaftError(
            f"run {state.run_id}: pipeline {state.plan.spec.name!r} has no step {step!r}",
            run_id=state.run_id,
            step=step,
        )
    return index


def _named(command: Command, command_id: str) -> Command:
    return command._replace(id=command_id) if command_id else command
