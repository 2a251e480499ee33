"""Child runs, which a step starts and waits for.

A child's id is derived from its parent, so a restarted step finds the same child again.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from typing import Any, Literal, Protocol

from msgspec.structs import replace

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.log.child_decisions import decisions_for_child
from agentraft_ray._core.log.commands import add_parent, budget_spec, cancel_if_abandoned
from agentraft_ray._core.log.kept_children import is_kept
from agentraft_ray._core.log.lineage import allow_effects
from agentraft_ray._core.log.notices import Notice, Notices
from agentraft_ray._core.log.outputs import output_types
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.tasks import task_record
from agentraft_ray._core.protocol.data.messages import Finding
from agentraft_ray._core.protocol.data.plan import BudgetSpec, Plan
from agentraft_ray._core.protocol.data.values import (
    ExperimentScope,
    HumanDecision,
    Note,
    Rerun,
    TaskRecord,
)
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._core.protocol.rules.budget import batch_stop
from agentraft_ray._core.worker.lending import waits_for_run
from agentraft_ray._result import RunResult
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.identity import CHILD_RUN_ID, digest_of_parts, is_batch_run
from agentraft_ray._util.load import LoadNotice
from agentraft_ray.checkpoint._default_store import StoreNotChosen
from agentraft_ray.errors import AgentRaftError, FingerprintMismatch, RunNotFound
from agentraft_ray.limits import Budget, Limits
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.taxonomy import FREE, Cost

_MAX_DEPTH = 5  # Each level of nesting multiplies the retries of the levels below it.
_MAX_ORIGIN_CHARS = 100
_POLL_S = 0.1
_RELEASED = ("drained", "suspended")  # The waits that a parent ends by resuming its child.
# The cache is limited, because a step that builds its child's pipeline needs a new coordinator each
# time.
_MAX_IDLE_COORDINATORS = 16

ChildMode = Literal["start", "resume", "retry"]
"""How to start a child run, given what its parent's log records about it.

- "start": The child is new, so it is submitted without reading the store first.
- "resume": The child may already exist.
- "retry": The child may already exist, and is retried if it has failed.

In the last two modes, a child that its parent has stopped or cancelled is retried.
"""


@dataclass(frozen=True, slots=True)
class ChildRequest:
    """A child run that a step wants to start or continue.

    Attributes:
        task: The child's task, which names its parent.
        budget: The limits on further spending, if the child is started or retried.
        replaced: See `decisions_for_child`.
        hint: The feedback for a run that does not exist yet, or "".
        position: The length of the parent's log before it has recorded this request.
        follows_dropped: See `TaskRecord`, also for `experiment`.
        notes: The reviewers' notes for such a run.
    """

    pipeline: Pipeline
    task: Task | TaskRecord
    run_id: str
    budget: BudgetSpec | None
    replaced: tuple[str, ...]
    hint: str
    position: int
    follows_dropped: bool
    notes: tuple[Note, ...]
    experiment: ExperimentScope | None = None

    @property
    def has_extras(self) -> bool:
        """True if the run's stored task has fields that `task` lacks."""
        return bool(self.hint or self.notes or self.follows_dropped or self.experiment)

    def record(self, limits: Limits) -> TaskRecord:
        """Return the stored form of the task and the hint."""
        return replace(
            task_record(self.task, limits),
            hint=self.hint,
            notes=self.notes,
            follows_dropped=self.follows_dropped,
            experiment=self.experiment,
        )

    def apply_budget(self, plan: Plan, spent: Cost) -> Plan:
        """Return a plan that allows the budget on top of the cost already `spent`."""
        limits = _limits(self.budget, spent)
        return plan if limits is None else plan.within(budget_spec(limits))


@dataclass(frozen=True, slots=True)
class Revision:
    """The reasons why the child run `origin` runs again.

    Attributes:
        changed: The steps that were edited, or that have another task.
        outdated: The steps that run again unless `rerun` excludes the child.
        rerun: The rule for this child.
        inner_rerun: The rule for its own children, if it runs again.
        has_new_hint: Whether the finished child has not seen the hint of the request yet.
        keeps_hint: Whether the feedback that has repaired `origin` still applies.
        may_skip_effects: See `RunAdmitted`.
        undone: The decisions that have undone effects which the child may have received.
        led_to: The decisions that have undone effects to which the output of `origin` has led.
        parent_notes: The reviewers' notes on the calling step.
        is_check: Whether the child keeps its outputs, and only its new verifiers run.
        is_retry: Whether that check also continues a failed child, as the user has requested.
    """

    origin: str
    changed: frozenset[str]
    outdated: frozenset[str]
    rerun: Rerun
    inner_rerun: Rerun
    blame: Finding | None
    has_new_hint: bool
    keeps_hint: bool
    may_skip_effects: bool
    undone: tuple[HumanDecision, ...] = ()
    led_to: tuple[HumanDecision, ...] = ()
    parent_notes: tuple[Note, ...] = ()
    is_check: bool = False
    is_retry: bool = False

    @property
    def is_needed(self) -> bool:
        """Whether the child run must run again."""
        has_feedback = self.blame or self.has_new_hint
        return bool(self.changed or self.outdated or has_feedback or self.undone or self.is_check)


class _Fork(Protocol):
    async def __call__(
        self, logs: RunLogs, compiled: CompiledPipeline, child: ChildRequest, revision: Revision, /
    ) -> bool: ...


class _Connection(Protocol):
    notices: Notices

    async def call[T](self, work: Coroutine[Any, Any, T]) -> T: ...


class _Client(Protocol):
    @property
    def logs(self) -> RunLogs: ...

    async def result(self, run_id: str) -> RunResult: ...


class _Coordinator(Protocol):
    """The members of `Coordinator` that child runs need."""

    @property
    def compiled(self) -> CompiledPipeline: ...

    @property
    def connection(self) -> _Connection: ...

    @property
    def client(self) -> _Client: ...

    async def _run_as(
        self, run_id: str, task: Task | TaskRecord, budget: Budget | None
    ) -> RunResult: ...

    async def resume(self, run_id: str) -> RunResult: ...

    async def result(self, run_id: str) -> RunResult: ...

    async def _reopen(self, run_id: str, *, budget: Budget | None = None) -> None: ...

    async def cancel(self, run_id: str, *, by_parent: bool = False) -> None: ...

    async def close(self) -> None: ...


@dataclass(slots=True)
class _Wrapped:
    """The coordinator of a pipeline, and the number of calls and tasks that use it."""

    pipeline: Pipeline  # Holding a reference keeps the pipeline's id from being reused.
    coordinator: asyncio.Future[_Coordinator]
    users: int = 0

    @contextlib.contextmanager
    def in_use(self) -> Iterator[_Wrapped]:
        self.users += 1
        try:
            yield self
        finally:
            self.users -= 1

    def use_until_done(self, task: asyncio.Future[Any]) -> None:
        self.users += 1
        task.add_done_callback(self._release)

    def _release(self, _: object) -> None:
        self.users -= 1

    async def close(self) -> None:
        await asyncio.wait([self.coordinator])
        # If creating the coordinator failed, the step has already received that error.
        if self.coordinator.exception() is None:
            await self.coordinator.result().close()


@dataclass(slots=True)
class _Running:
    """The task that drives a child run, and the runs that have requested the child."""

    work: asyncio.Task[RunResult]
    parents: set[str]


class ChildRuns:
    """A runner that starts and follows the child runs of one process's steps.

    `wrap` creates a coordinator for a pipeline, and may block. `parent` contains those steps.
    `fork` is `fork_child`, which belongs to a higher layer.

    Attributes:
        interrupt_parent: Stops the run with this id, and raises the error in its caller.
    """

    def __init__(
        self, wrap: Callable[[Pipeline], _Coordinator], parent: Pipeline, fork: _Fork
    ) -> None:
        self._fork = fork
        self._wrap = wrap
        self._parent = parent
        self.interrupt_parent: Callable[[str, Exception], None] = lambda *_: None
        # Keyed by the id of the pipeline, least recently used first.
        self._coordinators: dict[int, _Wrapped] = {}
        self._running: dict[str, _Running] = {}
        self._by_parent: dict[str, set[str]] = {}  # The keys of `_running`.
        self._leaving: set[asyncio.Future[Any]] = set()

    async def fork(self, child: ChildRequest, revision: Revision) -> bool:
        """Create `child` as a fork, or return False if the earlier child keeps its result.

        Raises:
            RunNotFound: The earlier child was never created.
        """
        with self._get_coordinator(child.pipeline).in_use() as wrapped:
            coordinator = await asyncio.shield(wrapped.coordinator)
            logs = coordinator.client.logs
            call = coordinator.connection.call
            is_outdated = bool(revision.outdated)
            if is_outdated and await call(is_kept(logs, revision.origin, revision.rerun)):
                revision = dataclasses.replace(revision, outdated=frozenset())
            if revision.undone:
                revision = await call(_with_receivers(logs, revision))
            if not revision.is_needed:
                return False
            # Reviewers must not decide in a run that is replaced.
            if revision.changed or revision.outdated or revision.is_check:
                await coordinator.cancel(revision.origin, by_parent=True)
            return await call(self._fork(logs, coordinator.compiled, child, revision))

    async def run(
        self, child: ChildRequest, mode: ChildMode, *, on_load: Callable[[LoadNotice], None]
    ) -> RunResult:
        """Start or resume a child run, and return its result when it finishes or waits.

        In a batch, `on_load` receives the notices of the child's slow, refused and timed-out calls.
        If this call is cancelled, the child continues. See `release` and `stop_children`.
        """
        with self._get_coordinator(child.pipeline).in_use() as wrapped:
            coordinator = await asyncio.shield(wrapped.coordinator)
            if child.replaced or child.has_extras:
                await coordinator.connection.call(_admit(coordinator, child))
            if mode != "start":
                await coordinator.connection.call(
                    allow_effects(
                        coordinator.client.logs, child.run_id, child.task.parent, child.position
                    )
                )
            result = await self._follow(wrapped, child, mode, on_load)
            if result.is_parked and await coordinator.connection.call(
                add_parent(coordinator.client.logs, child.run_id, child.task.parent)
            ):
                # Check the child again. A decision that arrived before this parent was registered
                # did not wake the parent.
                return await self._follow(wrapped, child, "resume", on_load)
            return result

    async def result(self, run_id: str) -> RunResult:
        """Return the state of any run, even if its pipeline no longer exists.

        Raises:
            RunNotFound: The run does not exist.
            RunExpired: Its log has expired.
        """
        with self._get_coordinator(self._parent).in_use() as wrapped:
            coordinator = await asyncio.shield(wrapped.coordinator)
            return await coordinator.connection.call(coordinator.client.result(run_id))

    async def use_logs[T](self, work: Callable[[RunLogs], Coroutine[Any, Any, T]]) -> T:
        """Call `work` with the logs of the store, on the event loop that serves them."""
        with self._get_coordinator(self._parent).in_use() as wrapped:
            coordinator = await asyncio.shield(wrapped.coordinator)
            return await coordinator.connection.call(work(coordinator.client.logs))

    async def _follow(
        self,
        wrapped: _Wrapped,
        child: ChildRequest,
        mode: ChildMode,
        on_load: Callable[[LoadNotice], None],
    ) -> RunResult:
        def on_notice(_: str, notice: Notice) -> None:
            if notice != "effect" and notice != "changed":  # noqa: PLR1714 - narrows the type
                on_load(notice)

        run_id = child.run_id
        coordinator = wrapped.coordinator.result()
        running = self._running.get(run_id)
        if running is None or running.work.done():
            self._forget(run_id)
            work = asyncio.create_task(_drive_or_wait(coordinator, child, mode))
            running = self._running[run_id] = _Running(work, set())
            work.add_done_callback(lambda done: self._on_done(run_id, done))
        running.parents.add(child.task.parent)
        self._by_parent.setdefault(child.task.parent, set()).add(run_id)
        wrapped.use_until_done(running.work)
        with waits_for_run(), coordinator.connection.notices.listening(on_notice, run_id):
            try:
                return await asyncio.shield(running.work)
            except StoreNotChosen as error:
                # The step must not treat this as a failure of its child, and continue without it.
                self.interrupt_parent(child.task.parent, error)
                raise

    async def release(self, parent: str | None = None) -> None:
        """Suspend the child runs of a run that has stopped, or of all runs, and wait for that.

        Their effects in flight finish. A child that a fork of `parent` also waits for continues.
        """
        works = []
        for run_id in list(self._running if parent is None else self._by_parent.pop(parent, ())):
            running = self._running[run_id]
            if parent is not None:
                running.parents.remove(parent)
                if running.parents:
                    continue
            self._forget(run_id)
            running.work.cancel()
            self._keep_until_done(running.work)
            works.append(running.work)
        if works:
            await asyncio.wait(works)

    async def close(self) -> None:
        """Release the child runs in progress, so that another coordinator can resume them."""
        await self.release()
        await asyncio.gather(*self._leaving, return_exceptions=True)
        coordinators = self._coordinators
        self._coordinators = {}
        for wrapped in coordinators.values():
            await wrapped.close()

    def _get_coordinator(self, pipeline: Pipeline) -> _Wrapped:
        """Return a pipeline's cached coordinator. Creating one may evict idle coordinators."""
        wrapped = self._coordinators.pop(id(pipeline), None)
        if wrapped is None:
            wrapped = _Wrapped(
                pipeline,
                asyncio.get_running_loop().run_in_executor(runtime_threads, self._wrap, pipeline),
            )
            for key in [key for key, other in self._coordinators.items() if not other.users][
                :-_MAX_IDLE_COORDINATORS
            ]:
                self._keep_until_done(asyncio.create_task(self._coordinators.pop(key).close()))
        self._coordinators[id(pipeline)] = wrapped
        return wrapped

    def _keep_until_done(self, task: asyncio.Task[Any]) -> None:
        """Make `close` wait for a task."""
        self._leaving.add(task)
        task.add_done_callback(self._leaving.discard)

    def _forget(self, run_id: str) -> None:
        running = self._running.pop(run_id, None)
        for parent in () if running is None else running.parents:
            self._by_parent[parent].remove(run_id)
            if not self._by_parent[parent]:
                del self._by_parent[parent]

    def _on_done(self, run_id: str, work: asyncio.Future[RunResult]) -> None:
        if (running := self._running.get(run_id)) is not None and running.work is work:
            self._forget(run_id)
        if not work.cancelled():
            # Mark the exception as retrieved, because the caller may have been cancelled.
            work.exception()


async def _with_receivers(logs: RunLogs, revision: Revision) -> Revision:
    """Add the steps that have received undone effects, unless the child knows of them already."""
    origin = await logs.fold(revision.origin)
    known = {ref.id for ref in origin.decisions.undone}
    undone = tuple(
        decision
        for decision in revision.undone
        if decision.effect and decision.effect.effect.id not in known
    )
    steps = origin.receivers_of(decision.effect.effect for decision in undone if decision.effect)
    if undone and not steps:
        steps = [origin.plan.size - 1]
    changed = revision.changed | {origin.plan.step(step).name for step in steps}
    return dataclasses.replace(revision, changed=changed, undone=undone)


async def _admit(coordinator: _Coordinator, child: ChildRequest) -> None:
    """Create a child that does not exist yet, if it starts with more than its task."""
    logs = coordinator.client.logs
    compiled = coordinator.compiled
    if await logs.store.meta(child.run_id) is not None:
        return
    plan = child.apply_budget(compiled.plan, FREE)
    decisions = await decisions_for_child(logs, child.task.parent, child.replaced, plan)
    if decisions or child.has_extras:
        await logs.admit(child.run_id, child.record(compiled.limits), plan, decisions=decisions)


async def _drive_or_wait(
    coordinator: _Coordinator, child: ChildRequest, mode: ChildMode
) -> RunResult:
    """Run a child, or report it as waiting if this release of its pipeline cannot continue it.

    The parent must not mistake that for a failure, because another release can continue both.
    """
    try:
        return await _drive(coordinator, child, mode)
    except FingerprintMismatch as error:
        if is_batch_run(child.run_id):
            raise
        result = await coordinator.result(child.run_id)
        result.status = "waiting"
        result.waits = (Wait("outage", error=type(error).__name__, message=str(error)),)
        result.waiting_for = (str(result.waits[0]),)
        return result


async def _drive(coordinator: _Coordinator, child: ChildRequest, mode: ChildMode) -> RunResult:
    """Run a child until it finishes or waits, retrying if its store or coordinator is lost."""
    task = child.task
    run_id = child.run_id
    budget = child.budget
    while True:
        result = None if mode == "start" else await _result_if_exists(coordinator, run_id)
        if result is None:
            result = await coordinator._run_as(run_id, task, _limits(budget, FREE))
        else:
            if result.status in ("failed", "cancelled") and (
                mode == "retry"
                or result.error_fields.get("by_parent")
                or batch_stop(result.error_fields)
            ):
                await coordinator._reopen(run_id, budget=_limits(budget, result.cost.to_cost()))
            elif result.status not in ("running", "waiting"):
                return result
            # The origin of a fork must not cancel a child that the fork is waiting for.
            logs = coordinator.client.logs
            await coordinator.connection.call(add_parent(logs, run_id, task.parent))
            await coordinator.connection.call(cancel_if_abandoned(logs, run_id, task.parent))
            result = await coordinator.resume(run_id)
        if result.status not in ("running", "waiting") or (
            result.is_parked and all(wait.kind not in _RELEASED for wait in result.waits)
        ):
            return result
        mode = "resume"
        await asyncio.sleep(_POLL_S)


async def _result_if_exists(coordinator: _Coordinator, run_id: str) -> RunResult | None:
    with contextlib.suppress(RunNotFound):
        return await coordinator.result(run_id)
    return None


def _limits(budget: BudgetSpec | None, spent: Cost) -> Budget | None:
    """Return a budget that allows `budget` on top of the cost already `spent`."""
    if budget is None:
        return None
    tokens = None if budget.tokens is None else budget.tokens + spent.tokens
    return Budget(
        budget.attempts,
        tokens,
        None if budget.usd is None else budget.usd + spent.usd_at_least,
        reserve=budget.reserved,
    )


def fingerprint_of_child(pipeline: Pipeline) -> bytes:
    """Return a digest that identifies a child's pipeline and is the same in every process.

    It covers the pipeline's name and each step's name, function name, parents, goal, version and
    output type, but not the code.
    """
    steps = [
        (
            step.name,
            getattr(step.fn, "__qualname__", ""),
            pipeline.parents(index),
            step.goal,
            step.version,
            output.schema,
        )
        for index, (step, output) in enumerate(
            zip(pipeline.block, output_types(pipeline), strict=True)
        )
    ]
    return digest_of_parts(ascii((pipeline.name, pipeline.repeats, steps)).encode())


def family_of(run_id: str) -> str:
    """Return the prefix that the ids of a top-level run and all its descendants share."""
    found = CHILD_RUN_ID.fullmatch(run_id)
    return (found[1] if found else run_id)[:_MAX_ORIGIN_CHARS]


def outermost_run(run_id: str) -> str:
    """Return the ancestor that a child run's id names in full, or else the id itself."""
    found = CHILD_RUN_ID.fullmatch(run_id)
    return found[1] if found and len(found[1]) < _MAX_ORIGIN_CHARS else run_id


def child_id(parent: str, *parts: bytes) -> str:
    """Return the id of a child run of `parent`. The id sorts next to the parent's in lists.

    Raises:
        AgentRaftError: Child runs are nested too deeply.
    """
    found = CHILD_RUN_ID.fullmatch(parent)
    origin, depth = (found[1], int(found[2]) + 1) if found else (parent, 1)
    if depth > _MAX_DEPTH:
        raise AgentRaftError(
            f"run {parent} is nested {_MAX_DEPTH} runs deep and cannot start another child run. "
            "Check whether its pipeline runs itself.",
            run_id=parent,
        )
    suffix = digest_of_parts(parent.encode(), *parts).hex()[:16]
    return f"{origin[:_MAX_ORIGIN_CHARS]}.{depth}.{suffix}"
