"""A step's call of a checked node, whose visit is a child run that cannot act.

A visit is known by its name alone. Its recorded result is replayed like that of any other call. If
the journal has no result, the earlier child run counts only if it had the same inputs.
"""

import asyncio
import dataclasses
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from agentraft_ray._core.log.node_inputs import (
    NO_INPUTS,
    StoredInputs,
    encode_difference,
    pack_inputs,
)
from agentraft_ray._core.log.reopening import reopen
from agentraft_ray._core.log.traces import CallReader
from agentraft_ray._core.protocol.data.calls import ChildInfo
from agentraft_ray._core.protocol.data.messages import CallEvent, CheckBlame
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import BLAME_OF_NODE, Payload, TaskRecord
from agentraft_ray._core.worker.child_runs import ChildMode, ChildRequest, Revision
from agentraft_ray._core.worker.effects.child_call import ChildCall
from agentraft_ray._core.worker.journal.call import CallOutcome
from agentraft_ray._core.worker.journal.execution import Execution
from agentraft_ray._core.worker.journal.recording import encode_node_calls
from agentraft_ray._folders.scanning import CopyState
from agentraft_ray._folders.value import Folder
from agentraft_ray._result import RunResult
from agentraft_ray._util.identity import child_record_id, digest
from agentraft_ray.errors import NonRetryableError
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.pipeline._task import stored_enums
from agentraft_ray.pipeline._visit import FOLDER
from agentraft_ray.trace import TracedCall

# Smaller inputs stay in the child's own log, which saves a record in the parent's log.
_MAX_LOGGED_BYTES = 4_096


class NodeInputs(NamedTuple):
    """The encoded inputs and `Visit` of a node's task, and a digest that equal calls share."""

    inputs: bytes
    visit: bytes
    identity: bytes


class NodeSpec(NamedTuple):
    """One visit of a checked node.

    Attributes:
        pipeline: The node's pipeline, which has one step.
        name: The name of the visit; see `agentraft_ray._core.protocol.state.nodes`.
        takes_hint: Whether the node runs again after a rejection of the whole step.
        encode: Returns the inputs. A replay does not call it. Under `edits`, it receives the
            folders before and after the node's draft.
        find_blamed: Returns the earlier visit that a blame names, or None.
        before_draft: The working copy before the node has run in the graph's step, if it has.
    """

    pipeline: Pipeline
    name: str
    takes_hint: bool
    encode: Callable[[tuple[Folder, Folder] | None], NodeInputs]
    find_blamed: Callable[[str], str | None]
    before_draft: CopyState | None = None


class VisitResult(NamedTuple):
    """The verified output of a visit.

    Attributes:
        run_id: The child run that has committed it.
        has_run_again: Whether the step may have received another output of this visit before.
    """

    output: Any
    run_id: str
    has_run_again: bool


class InputsWriter:
    """The writer of the blobs with the inputs of an execution's nodes.

    Args:
        latest: See `RunState.node_inputs`.
    """

    def __init__(self, execution: Execution, latest: bytes) -> None:
        self._execution = execution
        self._latest = latest
        self._base: StoredInputs | None = None if latest else NO_INPUTS
        self._reading = asyncio.Lock()

    async def store(self, task: TaskRecord) -> TaskRecord:
        """Return the task to submit. The step's next request makes its blob durable."""
        content = pack_inputs(task)
        if len(content) <= _MAX_LOGGED_BYTES:
            return task
        async with self._reading:
            if self._base is None:
                stored = await self._execution.use_logs(
                    lambda logs: logs.node_inputs.read(task.parent, self._latest)
                )
                self._base = stored or NO_INPUTS
        if content != self._base.content:
            blob, self._base = encode_difference(content, self._base)
            self._execution.write_later(CallEvent(b"", "call", "stored", "inputs", data=blob))
        return replace(task, inputs_blob=self._base.blob)


class NodeCall(ChildCall):
    """The child run of one visit of a checked node."""

    noun = "node"

    def __init__(
        self,
        *arguments: Any,
        node: NodeSpec,
        graph_pipeline: str,
        writer: InputsWriter,
        **options: Any,
    ) -> None:
        super().__init__(*arguments, **options)
        self._node = node
        self._graph_pipeline = graph_pipeline
        self._writer = writer
        self._is_reopened = False
        self._output_digest = b""

    @property
    def uses_files(self) -> bool:
        """Whether the graph has a working copy, which receives the node's committed edits."""
        return self.execution.files is not None

    async def result(self) -> VisitResult:
        """Return the node's output, or raise CallFailed. A blame has the cause OutputRejected."""
        self.covers_effect = False
        output = await super().result()
        source = self._source
        info = source.child if source else self.details and self.details.child
        run_id = source.name if source else self.spec.name
        has_run_again = bool(info and info.generation and info.first_output != self._output_digest)
        return VisitResult(output, run_id, has_run_again)

    def _unwrap(self, outcome: CallOutcome) -> Any:
        self._output_digest = digest(outcome.data)
        return super()._unwrap(outcome)

    def _new_info(self, earlier: CallRecorded | None) -> ChildInfo:
        """Describe a new child run. A further check of an update does not make later nodes run."""
        info = super()._new_info(earlier)
        if earlier is None or earlier.child is None or not self._child.replay.checks_children:
            return info
        first = earlier.child.first_output
        if not earlier.generation and earlier.error is None and earlier.output:
            first = digest(earlier.output.data or b"")
        return replace(info, first_output=first)

    async def produce(self) -> CallOutcome:
        """Encode the node's inputs, and run or reuse its child run."""
        ctx = self.ctx
        folders = None
        if (files := self.execution.files) is not None and (now := self._files_before) is not None:
            before = self._node.before_draft or now
            folders = await self.bridge.on_host(
                files.as_folders(before, now, self._node.pipeline.name)
            )
        inputs = self._node.encode(folders)
        task = TaskRecord(
            ctx.task.goal,
            inputs.inputs,
            self._own_id,
            parent=ctx.run_id,
            identity=inputs.identity,
            node=f"{ctx.step_name}/{self._node.name}",
            node_of=self._graph_pipeline,
            visit=inputs.visit,
            enums=stored_enums(ctx.task).encoded,
        )
        self._child = dataclasses.replace(self._child, task=task, key=inputs.identity[:16])
        return await super().produce()

    def error_outcome(self, error: Exception) -> CallOutcome:
        """Return the outcome of a failed visit. The graph's own error says that it is final."""
        if type(error) is NonRetryableError:
            reason = str(error).rpartition(f"{NonRetryableError.__name__}: ")[2]
            error = NonRetryableError(reason, **error.fields)
        outcome = super().error_outcome(error)
        if outcome.error is None or type(error) is not NonRetryableError:
            return outcome
        message = f"node {self._node.name!r} ({self.spec.name}): {error}"
        return outcome._replace(error=replace(outcome.error, message=message))

    def is_outdated(self, record: CallRecorded, position: int) -> bool:
        """Return True also for a blame, because the step may be unable to go back by now."""
        if record.kind == "run" and record.id in self._history.known:
            revision = self._revision(record)
            self._is_reopened = bool(revision.blame or revision.is_check)
        is_blame = record.error is not None and record.error.fields.get("kind") == BLAME_OF_NODE
        return is_blame or super().is_outdated(record, position)

    async def _identify(self) -> CallRecorded | None:
        history = self._history
        self.id = child_record_id(self._own_id)
        history.note_request(self.id, self.scope)
        known = history.known.get(self.id)
        earlier = None if known is None else await self.execution.read(known.position)
        # The input may have a part that differs in each execution, such as a random id. That does
        # not renew a visit that waits, is blamed or is only checked again.
        is_in_place = earlier is not None and earlier.path == self.scope.path
        if earlier and earlier.stage == "began" and earlier.attempt == self.ctx.attempt:
            self._is_reopened |= self._revision(earlier).is_check  # It has no outcome to replay.
        is_continued = earlier and is_in_place and (self._is_reopened or self._is_resumed(earlier))
        self._replaces = bool(earlier and earlier.key != self._child.key and not is_continued)
        if earlier is None:
            await self._store_inputs()
        elif self._is_reopened and is_in_place:
            await self._keep_identity(earlier)
        return earlier

    async def _keep_identity(self, earlier: CallRecorded) -> None:
        """Give the task the identity of an earlier run, so that a fork can reuse its verdicts."""
        stored = await self.execution.use_logs(lambda logs: logs.tasks([earlier.name]))
        if earlier.name in stored:
            assert isinstance(self._child.task, TaskRecord)
            task = replace(self._child.task, identity=stored[earlier.name].identity)
            self._child = dataclasses.replace(self._child, task=task, key=earlier.key)

    async def _revise(self, earlier: CallRecorded, revision: Revision) -> bool:
        await self._store_inputs()
        return await super()._revise(earlier, revision)

    async def _store_inputs(self) -> None:
        assert isinstance(self._child.task, TaskRecord)
        task = await self._writer.store(self._child.task)
        self._child = dataclasses.replace(self._child, task=task)

    async def _prepare_start(self, earlier: CallRecorded | None, revision: Revision | None) -> None:
        """Do nothing, because a node cannot repeat an effect."""

    async def _list_replaced(self) -> tuple[str, ...]:
        """Return no run, because a fork takes over the decisions in the visit's earlier run."""
        return ()

    async def _follow(self, request: ChildRequest, mode: ChildMode) -> RunResult:
        """Run the node. If the step cannot follow its blame, pass its output to a human."""
        result = await super()._follow(request, mode)
        if result.error_kind != BLAME_OF_NODE or not result.error_fields["verifier"]:
            return result
        blamed = self._node.find_blamed(result.error_fields["blame"])
        if blamed is None or not await self.execution.request(CheckBlame(blamed)):
            return result
        await self.execution.use_logs(partial(reopen, run_id=request.run_id, anew=False))
        return await super()._follow(request, "resume")

    async def _note_result(self, result: RunResult) -> None:
        await super()._note_result(result)
        if result.success:
            await self._take_files(result)
        if self.details is None or (info := self.details.child) is None:
            return
        totals = result.totals
        verdict = result.steps[0].verification if result.steps else None
        info = replace(
            info,
            attempts=totals.attempts,
            rejections=totals.rejections,
            cost=totals.cost.less(totals.inherited[0]),
            verdict_by=result.error_fields.get("verifier") or (verdict.verifier if verdict else ""),
        )
        calls = await self._read_calls(result) if result.success else None
        self.details = replace(self.details, child=info, node_calls=calls)

    async def _read_calls(self, result: RunResult) -> Payload:
        """Return the encoded trace of the node's commit."""
        calls: Sequence[TracedCall] = ()
        if positions := result.totals.node_trace:
            calls = await self.execution.use_logs(
                lambda logs: CallReader(logs.store, logs.cipher, result.run_id).trace(positions)
            )
        return encode_node_calls(calls, self.execution.limits.max_payload_bytes)

    async def _take_files(self, result: RunResult) -> None:
        """Move the committed edits from the node's update to the graph's working copy."""
        files = self.execution.files
        if files is None or (now := self._files_before) is None:
            return
        folder = result.output.pop(FOLDER, None) if isinstance(result.output, dict) else None
        if not isinstance(folder, Folder | None):
            problem = (
                f"The field {FOLDER!r} in the update of node {self._node.name!r} must be a Folder, "
                f"got {type(folder).__name__}. To change files, reject the update with a note."
            )
            await self.execution.abort_with(NonRetryableError(problem))
        await files.take_over(folder, self._node.before_draft or now, now)
        self._files = await files.describe(self.scope, now, b"")

    async def _deliver(self, event: CallEvent) -> None:
        """Record the outcome without pinning parallel calls, which only an effect requires."""
        await self.execution.deliver(self.scope, event)
