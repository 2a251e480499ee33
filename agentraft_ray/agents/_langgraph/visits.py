"""The graph's side of checked nodes: it numbers their visits, and runs each as a child run.

A blamed visit receives the hints of parallel accusers together, unless a node that may act is
running beside them.
"""

import functools
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple, NoReturn

import msgspec
from langchain_core.runnables import RunnableConfig
from langgraph.store.base import BaseStore, PutOp

from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.state.journal import enclosing_paths
from agentraft_ray._core.protocol.state.nodes import find_latest_visit, node_key, node_name
from agentraft_ray._core.worker.effects.node_call import NodeInputs, NodeSpec, VisitResult
from agentraft_ray._core.worker.journal.bridges import Bridge
from agentraft_ray._core.worker.journal.call import CallSpec
from agentraft_ray._core.worker.journal.delivery import IDLE_TICK_S
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._folders.relocation import relocate_encoded
from agentraft_ray._folders.scanning import CopyState
from agentraft_ray._folders.value import Folder
from agentraft_ray._util.blocking import maybe_await
from agentraft_ray._util.identity import digest, digest_of_parts
from agentraft_ray._util.workdirs import NEUTRAL
from agentraft_ray._values.codec import Codec
from agentraft_ray.agents._agent_run import AgentRun
from agentraft_ray.agents._langgraph.node_input import Change, NodeInput
from agentraft_ray.agents._langgraph.node_outcomes import read_failure, read_writes
from agentraft_ray.agents._langgraph.undeclared import ActingVisit, DirectActions
from agentraft_ray.agents._langgraph.updates import (
    CHANGES,
    GeneratedValues,
    as_node_result,
    as_update,
)
from agentraft_ray.agents._recorded.calls import fail, invoke, label
from agentraft_ray.agents._recorded.hints import describe_effects
from agentraft_ray.errors import CallFailed, NonRetryableError, OutputNotEncodable, OutputRejected
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.pipeline._visit import FOLDER, STATE, Visit

_METADATA = ("langgraph_step", "langgraph_path", "langgraph_triggers")
_MAX_LISTED_NAMES = 20


class CheckedNode(NamedTuple):
    """A node that is listed in ``checks=``.

    Attributes:
        pipeline: The pipeline of its child runs.
        acts: Whether the node runs in the graph's step, so that its child run only verifies.
        may_act_directly: Whether its own code may act without declaring an effect.
        read_update: See `ActingVisit`.
        has_handler: Whether the graph handles the node's errors.
        is_root: Whether the state of its graph is a single value.
        store: The store that the node receives, or None.
    """

    pipeline: Pipeline
    acts: bool
    may_act_directly: bool
    read_update: Callable[[str], dict[str, Any]]
    has_handler: bool
    is_root: bool
    store: BaseStore | None


class DraftResult(NamedTuple):
    """The result of a node that has run in the graph's step, and the files before that."""

    result: Any
    changes: list[Change]
    files_before: CopyState | None


class NodeArguments(msgspec.Struct, frozen=True, array_like=True):
    """The `Visit.call` of a node.

    Attributes:
        step: The name of the graph's step.
        metadata: The encoded part of the node's config that describes its place in the graph.
        outputs: The encoded outputs of the steps before the graph, if its options may read them.
        draft: The encoded update of a `DraftResult`, or None.
    """

    step: str
    metadata: bytes
    outputs: bytes
    draft: bytes | None


class NodePlace(NamedTuple):
    """One visit of a node.

    Attributes:
        key: The node's name in ``checks=``, such as "research/grade".
        name: The name of the visit, such as "research#1/grade#2[0]".
        trail: The superstep and the visit in each graph, outermost first.
    """

    key: str = ""
    name: str = ""
    trail: tuple[tuple[int, str], ...] = ()

    def precedes(self, other: NodePlace) -> bool:
        """Return True if `other` may have seen this visit's update. Timing plays no part."""
        for own, others in zip(self.trail, other.trail, strict=False):
            if own != others:
                return own[0] < others[0]
        return False

    def inner_key(self, node: str) -> str:
        """Return the key of a node of the graph at this place."""
        return f"{self.key}/{node}" if self.key else node


class _Accusation(NamedTuple):
    accuser: NodePlace
    blamed: str
    finding: OutputRejected


class Visits:
    """The visits of checked nodes in one execution of a graph.

    Args:
        run: The execution.
        nodes: The checked nodes, by key.
        needs_outputs: Whether a node's context or config may depend on earlier steps.

    Attributes:
        graphs: The place of the graph that runs in a scope, unless a node's code has invoked it.
        generated: The values that models have added to the state.
    """

    def __init__(
        self, run: AgentRun, nodes: Mapping[str, CheckedNode], *, needs_outputs: bool
    ) -> None:
        self.graphs = {run.root: NodePlace()}
        self.generated = GeneratedValues()
        self._run = run
        self._nodes = nodes
        self._needs_outputs = needs_outputs
        self._supersteps: defaultdict[tuple[str, str], set[int]] = defaultdict(set)
        self._direct_actions = DirectActions(run.journal)
        self._verified: list[NodePlace] = []
        self._open: list[NodePlace] = []  # The visits whose child runs have not ended.
        self._running_functions: set[Scope] = set()  # The nodes that run in the graph's step.
        self._accusations: list[_Accusation] = []
        self._repaired: dict[NodePlace, bytes] = {}  # The digest of each new update.

    def enter(self, graph: NodePlace, node: str, superstep: int, path: Any) -> NodePlace:
        """Return the place of a node that starts. The tasks of one `Send` round share a number."""
        supersteps = self._supersteps[graph.name, node]
        supersteps.add(superstep)
        index = f"[{path[1]}]" if isinstance(path[1], int) else ""
        visit = f"{node}#{len(supersteps)}{index}"
        name = f"{graph.name}/{visit}" if graph.name else visit
        return NodePlace(graph.inner_key(node), name, (*graph.trail, (superstep, visit)))

    def find_node(self, place: NodePlace) -> CheckedNode | None:
        """Return the node at a place if it is checked."""
        return self._nodes.get(place.key)

    async def run_function(
        self, place: NodePlace, scope: Scope, work: Callable[[], Awaitable[Any]]
    ) -> Any:
        """Run a node's function in the graph's step. Ask first if that could repeat an action."""
        if self._accusations:  # The node might act on the blamed update.
            await self._go_back()
        node = self.find_node(place)
        self._running_functions.add(scope)
        try:
            if node is None or not node.may_act_directly:
                return await work()
            visit = ActingVisit(place.key, place.name, node.read_update)
            return await self._direct_actions.run(visit, scope, work)
        finally:
            self._running_functions.remove(scope)

    def without_limits(self, graph: NodePlace, nodes: dict[str, Any]) -> dict[str, Any]:
        """Return a graph's nodes without the retry policies and timeouts of their child runs."""
        limited = {}
        for name, node in nodes.items():
            checked = self._nodes.get(graph.inner_key(name))
            if checked and not checked.acts and (node.retry_policy or node.timeout):
                limited[name] = node.copy({"retry_policy": None, "timeout": None})
        return nodes | limited

    def list_repairs(self, place: NodePlace) -> list[bytes]:
        """Return the digests of the earlier updates that were repaired.

        They are part of a node's identity, so that it is not replayed after its input has changed.
        """
        return sorted(update for other, update in self._repaired.items() if other.precedes(place))

    def has_started_here(self, path: bytes) -> bool:
        """Return True if a release that did not list a node has recorded calls of this visit."""
        return path in self._recorded_scopes

    @functools.cached_property
    def _recorded_scopes(self) -> set[bytes]:
        paths = {entry.path for entry in self._run.journal.replay.entries}
        return paths | {outer for path in paths for outer in enclosing_paths(path)}

    @functools.cached_property
    def _outputs(self) -> bytes:
        return self._run.codec.encode(dict(self._run.ctx.outputs) if self._needs_outputs else {})

    async def snapshot_files(self) -> CopyState | None:
        """Return the state of the graph's working copy, or None if it has none."""
        files = self._run.journal.execution.files
        return None if files is None else await self._run.journal.host.run(files.snapshot())

    async def verify(
        self,
        place: NodePlace,
        scope: Scope,
        given: NodeInput,
        config: RunnableConfig,
        draft: DraftResult | None,
    ) -> Any:
        """Return a visit's verified result, and set `given.changes`.

        Without a `draft`, the child run calls the node.
        """
        codec = self._run.codec
        journal = self._run.journal
        node = self._nodes[place.key]
        drafted = None if draft is None else as_update(draft.result, is_root=node.is_root)
        if drafted is not None and draft and draft.changes:
            drafted = {**drafted, CHANGES: draft.changes}
        notice = ""
        if journal.has_earlier_effects and not (
            node.acts or journal.execution.has_result(scope.path)
        ):
            notice = describe_effects(await journal.host.run(journal.history.read_earlier()))
        spec = NodeSpec(
            node.pipeline,
            label(place.name),
            takes_hint=not node.acts,
            encode=functools.partial(self._encode, place, given, config, drafted, notice),
            before_draft=draft and draft.files_before,
            find_blamed=lambda name: find_latest_visit(name, self._list_earlier(place)),
        )
        self._open.append(place)
        try:
            try:
                result: VisitResult = await journal.visit(scope, spec)
            finally:
                self._open.remove(place)
        except CallFailed as failure:
            await self._end_attempt(place, scope, node, failure)
            if (own := await read_failure(journal, failure.fields.get("call", ""))) is None:
                raise
            given.changes = codec.decode(own.changes) if own.changes else []
            if own.writes:
                await self._write_to_store(node, _locate_writes(scope, b""), own.writes)
            raise own.error from failure
        if node.store is not None:
            await self._commit_writes(node, scope, result)
        if notice and await self._has_shown(result.run_id, notice):
            await journal.host.run(journal.history.show_earlier())
        self._verified.append(place)
        if result.has_run_again or (drafted is not None and result.output != drafted):
            self._repaired[place] = digest(
                relocate_encoded(self._run.codec.encode(result.output), NEUTRAL)
            )
        update = dict(result.output)
        given.changes = update.pop(CHANGES, None) or []
        return as_node_result(update)

    async def _commit_writes(self, node: CheckedNode, visit: Scope, result: VisitResult) -> None:
        journal = self._run.journal
        update = encode_for_writes(self._run.codec, result.output)
        scope = _locate_writes(visit, update)
        if journal.execution.has_result(scope.path):
            await self._write_to_store(node, scope, b"")
        elif writes := await read_writes(journal, result.run_id, update):
            await self._write_to_store(node, scope, writes)

    async def _write_to_store(self, node: CheckedNode, scope: Scope, writes: bytes) -> None:
        """Pass a visit's writes to the store. A replay skips them, as for any finished node."""

        async def write() -> None:
            assert node.store is not None
            await node.store.abatch([PutOp(*fields) for fields in self._run.codec.decode(writes)])

        spec = CallSpec(name="the store", fn=write, uses_files=False)
        await invoke(self._run.journal, scope, spec)

    def _encode(
        self,
        place: NodePlace,
        node_input: NodeInput,
        config: RunnableConfig,
        drafted: Any,
        notice: str,
        folders: tuple[Folder, Folder] | None,
    ) -> NodeInputs:
        run = self._run
        codec = run.codec
        given = {**run.ctx.task.inputs, STATE: node_input.read()}
        if folders is not None:
            before, after = folders
            given[FOLDER] = before
            drafted = drafted if after is before else {**drafted, FOLDER: after}
        try:
            # The child run has a working copy of its own, and outlives this one.
            inputs = relocate_encoded(codec.encode(given), NEUTRAL, keeps_signed=True)
            draft = None if drafted is None else codec.encode(drafted)
            outputs = self._outputs
        except OutputNotEncodable as error:
            problem = str(error).replace("output[", "inputs[", 1)
            run.reject(
                f"The input and update of the checked node {place.key!r} must be storable: "
                f"{problem}. Keep clients and other resources in context=."
            )
        if len(inputs) > (limit := run.journal.execution.limits.max_payload_bytes):
            run.reject(
                f"The input of the checked node {place.key!r} must be at most {limit:,} bytes "
                f"with the task's inputs, got {len(inputs):,}. Raise Limits.max_payload_bytes, or "
                "keep large values outside the state."
            )
        metadata = codec.encode({name: config["metadata"][name] for name in _METADATA})
        arguments = NodeArguments(run.ctx.step_name, metadata, outputs, draft)
        visit = Visit(self.generated.texts, notice, msgspec.msgpack.encode(arguments))
        identity = digest_of_parts(
            *(relocate_encoded(it, NEUTRAL) for it in (inputs, outputs, draft or b""))
        )
        return NodeInputs(inputs, msgspec.msgpack.encode(visit), identity)

    async def _has_shown(self, run_id: str, notice: str) -> bool:
        """Return True if a model in a node's child run has received a message."""
        journal = self._run.journal
        records = await journal.host.run(
            journal.execution.use_logs(lambda logs: logs.records(run_id))
        )
        calls = (record.details for record, _ in records if isinstance(record, CallRecorded))
        requests = (call.arguments.data for call in calls if call and call.arguments)
        return any(notice.encode() in request for request in requests if request)

    def _list_earlier(self, place: NodePlace) -> list[str]:
        earlier = [other for other in self._verified if other.precedes(place)]
        return [label(other.name) for other in sorted(earlier, key=lambda other: other.trail)]

    async def _end_attempt(
        self, place: NodePlace, scope: Scope, node: CheckedNode, failure: CallFailed
    ) -> None:
        """End the step for a visit that has failed, unless the graph has a handler for that.

        The error is not raised in the graph, whose retry policies would request the visit again.
        """
        cause = failure.__cause__
        if isinstance(cause, OutputRejected) and cause.blame:
            await self._blame(place, scope, cause)
        if not node.has_handler:
            if node.may_act_directly:  # An ordinary retry would verify the same update again.
                failure.args = (f"{failure} For another update, retry with fresh=True (--fresh).",)
            await fail(self._run.journal, failure)

    async def _blame(self, accuser: NodePlace, scope: Scope, finding: OutputRejected) -> NoReturn:
        run = self._run
        earlier = self._list_earlier(accuser)
        blamed = find_latest_visit(finding.blame or "", earlier)
        if blamed is None:
            # Only a node's latest round is listed, because the indexes differ between rounds.
            rounds = {node_key(visit): visit.partition("[")[0] for visit in earlier}
            latest = (it for it in earlier if it.partition("[")[0] == rounds[node_key(it)])
            names = [*dict.fromkeys(map(node_name, latest))][-_MAX_LISTED_NAMES:]
            problem = (
                f"The blame of node {accuser.key!r} must name an earlier node that is listed in "
                f"checks=, got {finding.blame!r}. Valid names: {', '.join(names) or 'none'}. The "
                f"finding was: {finding.hint}"
            )
            await fail(run.journal, NonRetryableError(problem))
        self._accusations.append(_Accusation(accuser, blamed, finding))
        [target, *_] = (place for place in self._verified if label(place.name) == blamed)
        execution = run.journal.execution

        async def await_other_accusers(bridge: Bridge) -> None:
            # A checked node cannot act, so it may end first. Any other node is stopped at once.
            with execution.track_open_call(bridge, scope):
                while any(map(target.precedes, self._open.copy())) and not (
                    self._running_functions or execution.is_pausing
                ):
                    await bridge.on_host(execution.sleep(IDLE_TICK_S))

        await maybe_await(run.journal.host.enter(await_other_accusers))
        await self._go_back()

    async def _go_back(self) -> NoReturn:
        """End the attempt with the first blame, and with the hints of all its accusers."""
        blamed = self._accusations[0].blamed
        accusations = [other for other in self._accusations if other.blamed == blamed]
        accusations.sort(key=lambda accusation: accusation.accuser.trail)
        reasons = []
        for accuser, _, finding in accusations:
            check = finding.fields.get("verifier")
            source = f"node {accuser.name} ({check})" if check else f"node {accuser.name}"
            reasons.append(f"{source}: {finding.hint}")
        rejection = OutputRejected(
            " ".join(reasons),
            hint="\n".join(dict.fromkeys(accusation.finding.hint for accusation in accusations)),
            blame=f"{self._run.ctx.step_name}/{blamed}",
            error_type=accusations[0].finding.error_type,
        )
        await fail(self._run.journal, rejection)


def encode_for_writes(codec: Codec, update: Mapping[str, Any]) -> bytes:
    """Return the encoding by which a graph finds the writes that belong to an update."""
    return codec.encode({name: value for name, value in update.items() if name != FOLDER})


def _locate_writes(visit: Scope, update: bytes) -> Scope:
    """Return the scope of a visit's writes. A replay hides the calls inside the visit's own."""
    return visit.ancestors[0].child(b"writes", visit.path, digest(update))
