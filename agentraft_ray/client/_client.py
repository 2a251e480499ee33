"""`Client`, which reads the runs in a store and sends decisions to them.

A client executes no steps, and works from any process. It sends decisions through each run's inbox.
It writes to a log only to fork, retry, prune or erase a run, or to cancel a run that has no owner.
"""

import contextlib
import time
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Self

from agentraft_ray._batch_table.table import seal_batches
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.forking import fork
from agentraft_ray._core.engine.observers import logged_events
from agentraft_ray._core.engine.recovery import check_outputs_readable
from agentraft_ray._core.log.commands import (
    added_parents,
    cancel_command,
    end_children,
    end_unattended,
    push,
)
from agentraft_ray._core.log.inherited_decisions import Discard
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.log_watcher import LogWatcher
from agentraft_ray._core.log.outputs import RunOutputs, types_in_log
from agentraft_ray._core.log.reopening import mark_undone, reopen
from agentraft_ray._core.log.run_log import RunLogs, is_partial
from agentraft_ray._core.log.traces import ActionCache, CallReader
from agentraft_ray._core.log.wait_index import batch_of
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.values import Rerun
from agentraft_ray._core.protocol.data.waits import Wait, abbreviate
from agentraft_ray._core.protocol.state.releases import find_refusal
from agentraft_ray._core.protocol.state.run_state import RunState, reject_copy
from agentraft_ray._result import Commits, RunResult, replace_waits, result_of
from agentraft_ray._util.identity import check_new_run_id, check_run_id, is_batch_run
from agentraft_ray._values.disputes import Dispute
from agentraft_ray.checkpoint._encryption import Cipher
from agentraft_ray.checkpoint._holds import prune
from agentraft_ray.checkpoint._run_store import (
    ArchiveReport,
    Command,
    PruneReport,
    RunMeta,
    RunStore,
)
from agentraft_ray.client import _log_check as auditing
from agentraft_ray.client._batch_rows import with_rows
from agentraft_ray.client._cases import cases_of_runs
from agentraft_ray.client._change_feed import ChangeFeed
from agentraft_ray.client._decisions import (
    Decision,
    RunDecisions,
    defer_pending,
    send_decision,
    send_pending,
)
from agentraft_ray.client._erasure.eraser import erase
from agentraft_ray.client._erasure.report import EraseReport
from agentraft_ray.client._erasure.scope import ErasureTarget, evaluations_with
from agentraft_ray.client._outputs import output_at, output_now, rejected_outputs
from agentraft_ray.client._pending_decisions import PendingDecisions
from agentraft_ray.client._review_inbox import ReviewInbox
from agentraft_ray.client._review_items import CandidateView
from agentraft_ray.client._run_view import (
    MAX_SHOWN_CHILD_RUNS,
    MAX_SHOWN_STEPS,
    run_view,
    wait_view,
    waits_of,
)
from agentraft_ray.client._subscriptions import FoldCache, follow, require_run
from agentraft_ray.client._summaries import RunFilter, list_page, live_metas, read_summaries
from agentraft_ray.client._timeline import timeline
from agentraft_ray.client._traces import trace_of_attempt
from agentraft_ray.client._transcripts import Transcript, transcript
from agentraft_ray.client._tree import RunTree, read_tree
from agentraft_ray.client._verbs import DecisionVerbs, Send
from agentraft_ray.client._views import OutputView, RunPage, RunSummary, RunView, Timeline, WaitView
from agentraft_ray.errors import (
    AgentRaftError,
    InvalidConfig,
    LogCorrupted,
    RunExpired,
    RunIdConflict,
    RunNotFound,
    WaitEnded,
)
from agentraft_ray.events import Event, event_of
from agentraft_ray.limits import Budget, Limits
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier.calibration import LabelledCase

_MAX_CACHED_FOLDS = 64
_ANY = RunFilter()


class Client(DecisionVerbs):
    """A client for reading and managing the runs in a store.

    Use a client from one event loop only. Methods that take a run id raise `InvalidConfig` if the
    id is invalid, `RunNotFound` if there is no such run, and `RunExpired` if its log has expired.
    Any method may raise `StoreUnavailable`.

    Args:
        store: A store object, which the caller must close. Or "embedded", a `Path` for its data,
            or the URL of a server. Defaults to the configured store, as on the command line.
        cipher: The store's cipher. Defaults to that of the store object, and else to the
            configured key.
        lease_ttl_s: The duration of the lease under which this process claims runs, in seconds.

    Raises:
        InvalidConfig: A setting is invalid.
    """

    def __init__(
        self,
        store: RunStore | str | Path | None = None,
        cipher: Cipher | None = None,
        *,
        lease_ttl_s: float | None = None,
    ) -> None:
        self._owns_store = store is None or isinstance(store, str | Path)
        if store is None or isinstance(store, str | Path):
            from agentraft_ray._settings import create_settings, create_store, store_arguments  # noqa: PLC0415 - slow import

            settings = create_settings(**store_arguments(store))
            store = create_store(settings, cipher)
            lease_ttl_s = lease_ttl_s or settings.lease_ttl_s
        self.store: RunStore = store
        self.logs = RunLogs(store, cipher)
        self.lease_ttl_s = lease_ttl_s or Limits.lease_ttl_s
        self.watch = LogWatcher(store)
        self.change_feed = ChangeFeed(self.logs)
        self.reviews = ReviewInbox(self.logs)
        self._actions = ActionCache()
        self._folds = FoldCache(self.logs, _MAX_CACHED_FOLDS)

    async def close(self) -> None:
        """Stop the background tasks, and close the store unless it was given as an object."""
        await self.watch.close()
        await self.change_feed.close()
        if self._owns_store:
            await self.store.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # Reading runs.

    async def page(
        self, wanted: RunFilter = _ANY, *, limit: int = 50, after: str | None = None
    ) -> RunPage:
        """Return a page of runs: unfinished runs and then finished runs, newest first.

        Args:
            wanted: The filter that the runs must match. By default, all runs match.
            limit: The maximum number of runs, from 1 to 500.
            after: The `next` cursor of the previous page.
        """
        return await list_page(self.logs, wanted, limit, after)

    async def summary(self, run_id: str) -> RunSummary:
        """Return the summary of a run, without reading its whole log."""
        meta = await require_run(self.logs, check_run_id(run_id))
        [found] = await read_summaries(self.logs, [(run_id, meta)])
        return found

    async def result(self, run_id: str, compiled: CompiledPipeline | None = None) -> RunResult:
        """Return the current state of a run as a `RunResult`.

        It omits a wait that was decided, even if the run has yet to apply the decision.

        Args:
            run_id: The id of the run.
            compiled: The run's pipeline, whose steps declare the types of the outputs. Without it,
                outputs are plain data.
        """
        started = time.perf_counter()
        commits = Commits()
        state = await self.logs.fold(check_run_id(run_id), lambda _, record: commits.note(record))
        outputs = self.outputs_of(state, compiled)
        result = await result_of(state, outputs, commits, started)
        await outputs.blobs.preload_result(state.task, result.output)
        if decided := await self._find_decided(run_id, result.waits):
            remaining = tuple(wait for wait in result.waits if wait.id not in decided)
            replace_waits(result, state, remaining or (Wait("drained"),))
        return result

    async def _find_decided(self, run_id: str, waits: Iterable[Wait]) -> set[str]:
        """Return the ids of the waits that a decision has ended before an owner has applied it."""
        ids_by_run: dict[str, set[str]] = {}
        for wait in waits:
            if wait.id:
                waiting_run = wait.children[-1][0] if wait.children else run_id
                ids_by_run.setdefault(waiting_run, set()).add(wait.id)
        decided: set[str] = set()
        if ids_by_run:
            for waiting_run in await self.store.inboxes(list(ids_by_run)):
                decisions = await RunDecisions.read(self.logs, waiting_run, self._folds)
                decided |= ids_by_run[waiting_run] - {it.id for it in decisions.undecided_waits()}
        return decided

    def outputs_of(self, state: RunState, compiled: CompiledPipeline | None) -> RunOutputs:
        """Return a reader for the outputs of a run.

        Args:
            state: The state of the run.
            compiled: The pipeline that declares the output types, or None for plain data. The run
                may have been started with another version of it.
        """
        types = types_in_log(state, [] if compiled is None else compiled.output_types)
        return RunOutputs(state, types, self.store, self.logs.cipher)

    async def has_ended(self, run_id: str) -> bool:
        """Return True if the run has finished, even if its log has expired."""
        return (await self.logs.meta(check_run_id(run_id))).status == "finished"

    async def check_can_continue(
        self, run_id: str, compiled: CompiledPipeline, *, even_finished: bool = False
    ) -> None:
        """Check that a pipeline can continue a run.

        Args:
            run_id: The id of the run.
            compiled: The pipeline.
            even_finished: Whether to check a finished run too. By default it is skipped, because
                its result is read from the log.

        Raises:
            FingerprintMismatch: The pipeline is not a valid release of the run's pipeline, or
                cannot read the run's outputs.
        """
        await self.logs.read_admission(check_run_id(run_id))
        if not even_finished and await self.has_ended(run_id):
            return
        state = await self.logs.fold(run_id)
        if refusal := find_refusal(state, compiled.plan, is_requested=True):
            raise refusal.as_error(run_id)
        await check_outputs_readable(self.logs, run_id, compiled)

    async def summaries(self, run_ids: Sequence[str]) -> list[RunSummary]:
        """Return the summaries of several runs, omitting unknown and expired runs."""
        wanted = list(dict.fromkeys(map(check_run_id, run_ids)))
        return await read_summaries(self.logs, await live_metas(self.store, wanted))

    async def view(self, run_id: str, *, steps_from: int = 0, steps_count: int = 100) -> RunView:
        """Return the details of a run, with one page of its steps.

        Args:
            run_id: The id of the run.
            steps_from: The position of the first step to include.
            steps_count: The number of steps to include, up to 500.

        Raises:
            LogCorrupted: The run's log is damaged.
        """
        if steps_from < 0 or not 0 <= steps_count <= MAX_SHOWN_STEPS:
            raise InvalidConfig(
                f"steps_from must not be negative and steps_count must be 0 to {MAX_SHOWN_STEPS}, "
                f"got {steps_from} and {steps_count}."
            )
        meta = await require_run(self.logs, check_run_id(run_id))
        owner_alive = meta.status == "open" and await self.store.lease_alive(meta.token.owner)
        fold = await self._folds.current(run_id)
        calls = CallReader(self.store, self.logs.cipher, run_id)
        actions = await calls.actions(fold.state, self._actions)
        unlogged = await calls.unlogged_cost(fold.state, self._actions)
        view = run_view(
            fold,
            meta,
            actions,
            unlogged,
            owner_alive=owner_alive,
            steps_from=steps_from,
            steps_count=steps_count,
        )
        [view] = await with_rows(self.logs, [view])
        return replace(view, child_waits=await self._child_waits(fold.state))

    async def _child_waits(self, state: RunState) -> tuple[WaitView, ...]:
        """Return the human decisions for which a run's descendants are waiting."""
        found: list[tuple[WaitView, ...]] = []
        pending = await self._waiting_children(state)
        while pending and len(found) < MAX_SHOWN_CHILD_RUNS:
            child = (await self._folds.current(pending.pop(0))).state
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
        """Return the ids of a run's parent, grandparent and so on.

        A child run continues when its topmost ancestor is resumed.
        """
        found = [check_run_id(run_id)]
        with contextlib.suppress(RunNotFound, RunExpired):
            while parent := await self._find_parent(found[-1]):
                if parent in found:
                    break
                found.append(parent)
        return found[1:]

    async def _find_parent(self, run_id: str) -> str:
        """Return the id of a run's parent or, if that has finished, of an unfinished fork of it."""
        parent = (await self.logs.first_record(run_id)).task.parent
        parents = [parent, *await added_parents(self.logs, run_id)] if parent else []
        metas = await self.store.metas(parents) if len(parents) > 1 else []
        return next(
            (
                parent_id
                for parent_id, meta in zip(parents, metas, strict=False)
                if isinstance(meta, RunMeta) and meta.status != "finished"
            ),
            parent,
        )

    async def timeline(self, run_id: str, *, start: int = 0, count: int = 200) -> Timeline:
        """Return a page of the records in a run's log.

        Args:
            run_id: The id of the run.
            start: The position of the first record.
            count: The maximum number of records, from 1 to 1,000.

        Raises:
            LogCorrupted: The run's log is damaged.
        """
        plan = (await self._state(run_id)).plan  # Reached steps keep their positions in a release.
        return await timeline(self.logs, run_id, plan, start, count)

    async def output(
        self,
        run_id: str,
        step: str = "",
        *,
        position: int = -1,
        start: int = 0,
        count: int | None = None,
    ) -> OutputView:
        """Return the output of a step, or the output at a position in the log.

        Args:
            run_id: The id of the run.
            step: The name of a step. Selects its output that is waiting for review, or else its
                committed output.
            position: The position of a record, instead of `step`. Position 0 holds the task's
                inputs. A rejected output is available only with `wrap(keep_rejected=True)`.
            start: The index of the first character of `text` to return.
            count: The maximum number of characters, or None for all.

        Raises:
            AgentRaftError: There is no such output.
            InvalidConfig: Neither `step` nor `position` is given.
        """
        state = await self._state(run_id)
        if position >= 0:
            return await output_at(self.logs, state, position, (start, count))
        if not step:
            raise InvalidConfig("Either step or position is required to select an output.")
        return await output_now(self.logs, state, _index_of(state, step), (start, count))

    async def trace(
        self, run_id: str, step: str, attempt: int | None = None
    ) -> tuple[TracedCall, ...]:
        """Return the calls of one attempt, as its verifier receives them in `VerifyInput.calls`.

        Args:
            run_id: The id of the run.
            step: The name of the step.
            attempt: The number of the attempt, starting at 0, or None for the latest one. It may
                have been committed, rejected or rolled back, have failed, or still be running.

        Raises:
            AgentRaftError: The run has no such step or attempt.
            LogCorrupted: A record or blob is missing or damaged.
        """
        return await trace_of_attempt(
            self.logs, run_id, _index_of(await self._state(run_id), step), attempt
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
        """Return the calls of one attempt as JSON data, with guard verdicts and the outcome.

        Args:
            run_id: The id of the run.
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
        index = _index_of(await self._state(run_id), step)
        return await transcript(
            self.logs, run_id, index, attempt, start=start, count=count, max_chars=max_chars
        )

    async def tree(self, run_id: str) -> RunTree:
        """Return the steps, attempts, agents, calls and verdicts of a run, with times and costs.

        The tree has no prompts or results; `transcript` returns them.

        Raises:
            LogCorrupted: The run's log is damaged.
        """
        return await read_tree(self.logs, check_run_id(run_id))

    async def rejected(self, run_id: str) -> list[OutputView]:
        """Return a run's last 100 rejected outputs with their verdicts, oldest first.

        Rejected outputs are stored only with `wrap(keep_rejected=True)`.
        """
        return await rejected_outputs(self.logs, await self._state(run_id))

    async def labelled_cases(
        self, run_ids: Sequence[str] | None = None, *, trust_verifiers: bool = False
    ) -> list[LabelledCase]:
        """Return the outputs that humans decided singly, as cases for training.

        A case that forks have copied is returned once.

        Args:
            run_ids: The runs to read. By default, all finished runs.
            trust_verifiers: Also return outputs that only a verifier passed or rejected. These
                labels repeat that verifier's errors. A first stage's answers are omitted, but not
                the output of a parent or later step that has passed such an answer on.
        """
        run_ids = await self.store.finished_runs() if run_ids is None else run_ids
        cases = await cases_of_runs(self.logs, map(check_run_id, run_ids))
        return [case for case in cases if trust_verifiers or case.is_reviewed]

    async def events(self, run_id: str, after: str | None = None) -> AsyncIterator[Event]:
        """Yield the events that are currently in a run's log.

        Args:
            run_id: The id of the run.
            after: The id of the last known event. Only later events are yielded.
        """
        async for event in logged_events(self.logs, check_run_id(run_id), after):
            yield event

    def follow(self, run_id: str, after: str | None = None) -> AsyncIterator[Event]:
        """Yield a run's past and future events, each once, until the run finishes.

        Args:
            run_id: The id of the run.
            after: The id of the last known event. Only later events are yielded.
        """
        return follow(self.logs, self.watch, check_run_id(run_id), after)

    async def audit(self, run_id: str) -> auditing.AuditReport:
        """Check that a run's log is intact, and return a report of any problems."""
        return await auditing.audit(self.logs, check_run_id(run_id))

    async def export(self, run_id: str) -> str:
        """Return a run's log as text that `audit_file` can check without the store."""
        return await auditing.export(self.logs, check_run_id(run_id))

    # Managing runs.

    async def decide(self, decision: Decision, *, command_id: str = "", reviewers: int = 1) -> int:
        """Store a decision, which the run's owner applies to the named wait and to no other.

        The owner verifies a changed value. If that fails, the step waits again, under a new id.

        Args:
            decision: The decision.
            command_id: An id that makes the request safe to repeat.
            reviewers: The number of reviewers who must make the same decision.

        Returns:
            The number of reviewers who are still missing.

        Raises:
            WaitEnded: The wait has ended, or another decision came first.
            AgentRaftError: The decision does not fit the wait.
        """
        return await send_decision(self.logs, self._folds, decision, command_id, reviewers)

    async def _send(self, run_id: str, send: Send) -> None:
        await send(self)

    async def next_step(self, run_id: str) -> str:
        """Describe what makes a run's stored decisions take effect, or return "" if they have."""
        root = [run_id, *await self.ancestors(run_id)][-1]
        pending = {one.run_id for one in (await PendingDecisions(self.logs).read()).values()}
        if run_id not in pending and not await self.store.inboxes([run_id, root]):
            return ""
        batch = batch_of(root)
        return (
            "A decision takes effect in a program that runs the pipeline. If none is running, "
            + (
                f"run the batch {batch} again."
                if batch
                else f"start it again, or run this with its settings: agentraft resume {root}"
            )
        )

    async def waits(self, run_id: str) -> list[WaitView]:
        """Return the waits of a run and all its descendants, as their logs show them."""
        state = await self._state(run_id)
        found = list(waits_of(state))
        if state.finished is None:
            for child in list(state.children):
                with contextlib.suppress(RunNotFound, RunExpired):
                    found += await self.waits(child)
        return found

    async def wait_at(self, run_id: str, step: str, wait_id: str = "") -> WaitView:
        """Return the wait for the output or the start of a step.

        Args:
            run_id: The id of the run.
            step: The name of the step.
            wait_id: The id that the wait must have, or "" for the current wait.

        Raises:
            WaitEnded: The step is not waiting, or the wait `wait_id` has ended.
        """
        run = await RunDecisions.read(self.logs, run_id, self._folds)
        _index_of(run.state, step)
        waits = [wait_view(run.state, run.wait(wait_id))] if wait_id else waits_of(run.state)
        for wait in waits:
            if wait.step == step and wait.about in ("output", "running", "failure"):
                return wait
        raise WaitEnded(
            f"run {run_id} has finished; there is nothing left to decide"
            if run.state.finished is not None
            else f"run {run_id}: step {step!r} is not waiting for approval. Check its status.",
            run_id=run_id,
            step=step,
        )

    async def wait_under(self, run_id: str, step: str, wait_id: str = "") -> WaitView:
        """Return the first wait of any kind in a step or in the child runs that it waits for.

        Args:
            run_id: The id of the run.
            step: The name of the step.
            wait_id: The id that the wait must have, or "" for any wait.

        Raises:
            WaitEnded: The step is not waiting, or the wait `wait_id` has ended.
        """
        places = {(run_id, step)}
        for parked in (await self._state(run_id)).parked or ():
            if parked.step == step:
                places.update(parked.children)
        for wait in await self.waits(run_id):
            # A parent lists the waits of its children only while it is waiting itself.
            is_in_child = wait.run_id != run_id and wait.id == wait_id
            if is_in_child or ((wait.run_id, wait.step) in places and wait_id in ("", wait.id)):
                return wait
        return await self.wait_at(run_id, step, wait_id)

    async def question(self, run_id: str, question: str = "") -> WaitView:
        """Return an open question from a run or, if it has none, from one of its descendants.

        Args:
            run_id: The id of the run.
            question: The text or the wait id of the question, if there are several.

        Raises:
            WaitEnded: No open question matches.
            AgentRaftError: Several questions match.
        """
        asked = [wait for wait in await self.waits(run_id) if wait.about == "question"]
        found = [wait for wait in asked if question in ("", wait.id, wait.question)]
        found = [wait for wait in found if wait.run_id == run_id] or found
        if not found:
            raise WaitEnded(
                f"run {run_id} has no {'matching ' if asked else ''}open question. Check the run's "
                "status first.",
                run_id=run_id,
            )
        if len(found) > 1:
            texts = "; ".join(
                f"{wait.id} {abbreviate(wait.question, 100)!r} in {wait.run_id}" for wait in found
            )
            raise AgentRaftError(
                f"run {run_id} has several open questions. Select one by its id: {texts}"
            )
        return found[0]

    async def disputes(self, run_id: str, step: str) -> list[Dispute]:
        """Return the disputed fields of a vote that waits for review. Answer them with `accept`.

        The list is empty if the outputs were not compared by field. Use `candidates` then.

        Args:
            run_id: The id of the run.
            step: The name of the step.

        Raises:
            AgentRaftError: The step is not waiting for review.
        """
        wait = await self.wait_at(run_id, step)
        return list((await self.reviews.item(run_id, wait.id)).disputes)

    async def candidates(self, run_id: str, step: str) -> list[CandidateView]:
        """Return the distinct answers of a vote that waits for review, the most promising first.

        Args:
            run_id: The id of the run.
            step: The name of the step.

        Raises:
            AgentRaftError: The step has no waiting candidates.
        """
        wait = await self.wait_at(run_id, step)
        if not (candidates := (await self.reviews.item(run_id, wait.id)).candidates):
            raise AgentRaftError(f"run {run_id}: step {step!r} has no candidates.", step=step)
        return list(candidates)

    async def cancel(
        self,
        run_id: str,
        *,
        by: str = "",
        command_id: str = "",
        by_parent: bool = False,
        on_event: Callable[[Event], None] | None = None,
    ) -> bool:
        """Cancel a run.

        A finished run is left unchanged. If no coordinator is executing the run, this call ends it.

        Args:
            run_id: The id of the run.
            by: The name to record in the log.
            command_id: An id that makes the request safe to repeat.
            by_parent: See `Coordinator.cancel`.
            on_event: Receives the events of a run that this call ends.

        Returns:
            True if the run has ended, or False if its coordinator will end it.
        """
        meta = await require_run(self.logs, check_run_id(run_id))
        if meta.status == "finished":
            return True
        if is_batch_run(run_id):
            with contextlib.suppress(LogCorrupted):
                reject_copy(run_id, (await self.logs.first_record(run_id)).copy_of)
        await defer_pending(self.logs, run_id)
        await push(self.logs, run_id, _with_id(cancel_command(by, by_parent=by_parent), command_id))
        if meta.status == "open" and await self.store.lease_alive(meta.token.owner):
            return False
        on_announce = (
            None
            if on_event is None
            else lambda state, announce: on_event(event_of(run_id, state.plan, announce))
        )
        async with Owner(self.store, self.lease_ttl_s, "client-") as owner:
            if not await end_unattended(
                self.logs, owner.id, run_id, poll_s=self.watch.poll_s, on_announce=on_announce
            ):
                return False
            # The owner of a waiting run may have handled the command first. That owner only sends a
            # command to each child run, so end the children here.
            await end_children(
                self.logs,
                owner.id,
                (await self._folds.current(run_id)).state,
                poll_s=self.watch.poll_s,
            )
        return True

    async def retry(
        self,
        run_id: str,
        *,
        budget: Budget | None = None,
        by: str = "",
        fresh: bool = False,
        discard: Discard = (),
        undone: Collection[str] = (),
    ) -> None:
        """Reopen a failed or cancelled run, so that it runs again when it is resumed.

        Args:
            run_id: The id of the run.
            budget: Higher limits for the run. Earlier spending still counts.
            by: The name to record in the log.
            fresh: See `Coordinator.retry`.
            discard: See `Coordinator.retry`.
            undone: See `Coordinator.retry`.
        """
        await require_run(self.logs, check_run_id(run_id))
        await send_pending(self.logs, run_id)
        await reopen(
            self.logs, run_id, budget=budget, by=by, fresh=fresh, discard=discard, undone=undone
        )

    async def fork(
        self,
        run_id: str,
        step: str,
        *,
        new_id: str | None = None,
        plan: Plan | None = None,
        code: Mapping[str, str] | None = None,
        new_keys: bool = False,
        discard: Discard = (),
        undone: Collection[str] = (),
        by: str = "",
    ) -> str:
        """Create a copy of a run without the results of one step and its dependents.

        The new run executes when it is resumed.

        Args:
            run_id: The id of the original run.
            step: The name of the first step to run again.
            new_id: The id of the new run, which makes the call safe to repeat. Defaults to a random
                id.
            plan: The plan of the new run's pipeline. Defaults to that of the original run.
            code: The digests of that pipeline's steps, which `Coordinator.fork` passes.
            new_keys: Whether the new run gets its own idempotency keys.
            discard: See `Coordinator.retry`.
            undone: See `Coordinator.retry`.
            by: The name to record in the log.

        Returns:
            The id of the new run.

        Raises:
            RunIdConflict: `new_id` belongs to another run or to a different fork.
            FingerprintMismatch: `plan` differs from the original in a way that the fork cannot
                follow.
            AgentRaftError: The pipeline has no such step.
        """
        await require_run(self.logs, check_run_id(run_id))
        await send_pending(self.logs, run_id)
        origin = await self.logs.fold(run_id)
        changed = set[str]()
        if plan is None:
            plan = origin.plan.with_limits(origin.submitted_plan)
            plan.require_index(step, run_id)
        else:
            changed = _with_other_checks(origin, plan)
        wanted = check_new_run_id(new_id) if new_id else f"{run_id[:115]}-{uuid.uuid4().hex[:12]}"
        if undone:
            await mark_undone(self.logs, run_id, undone, by)
        async with Owner(self.store, self.lease_ttl_s, "client-") as owner:
            try:
                await fork(
                    self.logs,
                    run_id,
                    step,
                    wanted,
                    plan,
                    owner.id,
                    new_keys=new_keys,
                    by=by,
                    discard=discard,
                    changed=changed,
                    code=code,
                    reruns={step: Rerun.ALL},
                )
            except RunIdConflict:
                if new_id is None or not await self._is_fork_at(wanted, run_id, step):
                    raise
        return wanted

    async def erase(
        self,
        run_id: str | None = None,
        *,
        batch: str | None = None,
        row: str | None = None,
        evaluation: str | None = None,
        dry_run: bool = False,
    ) -> EraseReport:
        """Permanently erase a run, row, batch or evaluation, with all data derived from it.

        This reads the first record of every run. If the call is interrupted, repeat it.

        An erased row keeps its cost and a salted digest of its id. A digest of a locked entity
        remains until you release it, and a row that trained a verifier keeps a digest of its
        content. The report lists the copies that remain, such as the parent of an erased child run,
        the original of a collected row, and an evaluation of an input file. Expired data can remain
        in the embedded store's files, so `agentraft erase --yes` rewrites them even if it finds no
        target.

        Args:
            run_id: A run, which is erased with its origin, forks, children and batch row.
            batch: The name of a batch.
            row: The `BatchRow.id` of the only row of `batch` to erase.
            evaluation: The name of an evaluation. The runs that it has evaluated remain.
            dry_run: Whether to only report what would be erased.

        Raises:
            RunNotFound: The store has no such target.
            InvalidConfig: An affected run or batch is executing. Waiting runs are cancelled.
        """
        target = ErasureTarget(run_id, batch, None if row is None else str(row), evaluation)
        if not dry_run:
            await send_pending(self.logs)  # Their values are then erased with their runs.
        return await erase(self.logs, self.cancel, target, dry_run=dry_run)

    async def archive(self, *, older_than_s: float = 0) -> ArchiveReport:
        """Move finished runs to the archive now, instead of waiting until they fill a file.

        This also seals the pages of large batches. See `RunStore.archive_finished`.
        """
        pages = self.store.pages
        if pages is None or older_than_s:
            return await self.store.archive_finished(older_than_s)
        before = pages.written
        await seal_batches(self.logs)
        after = pages.written
        others = await self.store.archive_finished()
        return ArchiveReport(
            others.runs + after.runs - before.runs,
            others.files + after.files - before.files,
            others.file_bytes + after.file_bytes - before.file_bytes,
        )

    async def adopt_archive(self, *, dry_run: bool = False) -> int:
        """Make a restored or moved store the owner of all files in its archive.

        Erasure and retention then reach these files, including the files that were written after
        the backup. Stop all jobs first. **No other store may use the archive with the same
        prefix**, because its files would be deleted. If the call is interrupted, repeat it.

        Args:
            dry_run: Whether to only count the files.

        Returns:
            The number of files that the store did not own before.

        Raises:
            InvalidConfig: The store has no archive.
            StoreUnavailable: The archive cannot be read or written.
        """
        return await self.store.adopt_archive(dry_run=dry_run)

    async def prune(self, *, older_than_s: float = 0, dry_run: bool = False) -> PruneReport:
        """Delete the logs of finished runs that no batch, parent or fork needs.

        Their ids stay reserved.

        Args:
            older_than_s: The minimum time since a run finished, in seconds.
            dry_run: Whether to only report what would be deleted.
        """
        report = await prune(self.store, older_than_s=older_than_s, dry_run=dry_run)
        return replace(report, evaluations=await evaluations_with(self.logs, report.run_ids))

    async def _state(self, run_id: str) -> RunState:
        await require_run(self.logs, check_run_id(run_id))
        return (await self._folds.current(run_id)).state

    async def _is_fork_at(self, run_id: str, origin: str, step: str) -> bool:
        """Return True if a run is a fork of `origin` at `step` whose log has been fully copied."""
        meta = await require_run(self.logs, run_id)
        first = await self.logs.first_record(run_id)
        is_whole = first.forked_from is not None and not is_partial(first.forked_from, meta)
        return (
            is_whole
            and first.forked_from is not None
            and (first.forked_from[0], first.forked_at) == (origin, step)
        )


def _index_of(state: RunState, step: str) -> int:
    return state.plan.require_index(step, state.run_id)


def _with_id(command: Command, command_id: str) -> Command:
    return command._replace(id=command_id) if command_id else command


def _with_other_checks(origin: RunState, plan: Plan) -> set[str]:
    """Return the steps whose outputs a fork cannot keep, because their own checks are new."""
    found = set()
    for at in range(plan.size):
        old = origin.plan.index_of(plan.name(at))
        earlier = () if old is None else origin.output_checks(old)
        if not {*plan.step(at).checks} <= {*earlier}:
            found.add(plan.name(at))
    return found
