"""Tests whether an overruled output changes a row's result or its effects.

The strong model's output takes the place of the stored one, and only the steps that read a changed
value run again. A step that errs at random would make every earlier change look harmful, so such a
step is also run with the strong model on both inputs. After a checked node, the rest of its graph
runs in the same way.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from graphlib import TopologicalSorter
from itertools import batched

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._core.compiler.compiled_pipeline import StepFunction
from agentraft_ray._core.compiler.versions import runs_code
from agentraft_ray._core.worker.output_keys import agree
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.comparison import is_same_value
from agentraft_ray.batch._diagnosis.findings import NO_TASK, StepFinding
from agentraft_ray.batch._diagnosis.prober import ProbeCall, Prober, ProbeReply
from agentraft_ray.batch._diagnosis.stored_rows import StoredRow, read_updates
from agentraft_ray.batch._diagnosis.subjects import can_run_alone
from agentraft_ray.errors import NonRetryableError
from agentraft_ray.pipeline._placeholders import value_of

_FIRST_FOLLOWED = 3
MAX_FOLLOWED = 10


@dataclass(eq=False)
class _Change:
    """A row with the outputs that differ from its stored ones.

    Attributes:
        has_receipts: See `ProbeCall`.
        is_harmful: Whether the change has reached the result, an effect, or a step that fails or
            cannot run.
    """

    row: StoredRow
    outputs: dict[int, bytes]
    has_receipts: bool = True
    is_harmful: bool = False


async def follow(prober: Prober, findings: Sequence[StepFinding]) -> None:
    """Set `StepFinding.followed`. A step whose first changes all reach the result needs no more."""
    steps = prober.compiled.pipeline.block
    suspects = [
        finding
        for finding in findings
        if finding.is_suspect and not steps[finding.subject.position]._acting_nodes
    ]
    for limit in (_FIRST_FOLLOWED, MAX_FOLLOWED):
        changes = {
            _Change(row, {finding.subject.position: data}): finding
            for finding in suspects
            for row, data, _ in finding.overruled[len(finding.followed) : limit]
        }
        for finding in suspects:
            if finding.subject.step._is_node:
                own = [change for change in changes if changes[change] is finding]
                await _finish_graph(prober, finding, findings, own)
        await _propagate(prober, findings, changes)
        for change, finding in changes.items():
            finding.followed.append(change.is_harmful)
        # Harmless changes can make a vote look refuted, so their share must then be known better.
        suspects = [finding for finding in suspects if finding.refuted or not all(finding.followed)]


async def needs_receipts(
    prober: Prober, findings: Sequence[StepFinding], rows: Sequence[StoredRow]
) -> bool:
    """Return True if a row ends differently when its effects return empty values.

    In the confirmation, every effect that the plan changes returns such a value.
    """
    by_effect = defaultdict(list)
    for row in rows:
        for name in {effect.name for effect in row.entry.effects if effect.result != "null"}:
            by_effect[name].append(row)
    tested = {row for acting in by_effect.values() for row in acting[:_FIRST_FOLLOWED]}
    changes = [_Change(row, {}, has_receipts=False) for row in rows if row in tested]
    await _propagate(prober, findings, changes)
    return any(change.is_harmful for change in changes)


async def _finish_graph(
    prober: Prober, node: StepFinding, findings: Sequence[StepFinding], changes: Sequence[_Change]
) -> None:
    """Turn each change of a node's update into the change of its graph's output, if any."""
    step = node.subject.position
    graph = prober.compiled.pipeline.block[step]
    function = replace(prober.compiled.functions[step], key=None)
    client = prober.experiment.runner.client
    calls = dict[_Change, tuple[ProbeCall, ProbeCall]]()
    for change in changes:
        visit = change.row
        assert visit.whole is not None
        others = await read_updates(client, visit.whole, step)
        others.pop(visit.visit_name, None)
        before, after = (
            ProbeCall(visit.whole, step, updates=((visit.visit_name, update), *others.items()))
            for update in (visit.outputs[step], change.outputs.pop(step))
        )
        calls[change] = before, after
        change.row = visit.whole

    differing = dict[_Change, ProbeReply]()
    replies = await prober.run([after for _, after in calls.values()])
    for change, reply in zip(changes, replies, strict=True):
        effects = _list_effects(change.row.entry, graph.name, *graph._nodes)
        if not await _is_unchanged(function, reply, change.row.outputs[step], effects):
            differing[change] = reply

    if any(
        other.is_suspect and other.subject.position == step and other is not node
        for other in findings
    ):
        strong = node.subject.models.strong
        controls = [call._replace(voter=strong) for change in differing for call in calls[change]]
        pairs = batched(await prober.run(controls), 2, strict=True)
        for change, (old, new) in zip([*differing], pairs, strict=True):
            if await _is_unchanged(function, new, old.data, _list_effects(old.entry)):
                del differing[change]

    for change, reply in differing.items():
        effects = _list_effects(change.row.entry, graph.name, *graph._nodes)
        if reply.data is None or _list_effects(reply.entry) != effects:
            change.is_harmful = True
        else:
            change.outputs[step] = reply.data


async def _is_unchanged(
    function: StepFunction, reply: ProbeReply, data: bytes | None, effects: list[tuple[str, str]]
) -> bool:
    """Return True if a probe has this output and these effects."""
    return _list_effects(reply.entry) == effects and await agree(
        function, NO_TASK, data, reply.data
    )


async def _propagate(
    prober: Prober, findings: Sequence[StepFinding], changes: Collection[_Change]
) -> None:
    """Run the steps that each change reaches, and set its `is_harmful`."""
    pipeline = prober.compiled.pipeline
    parents = {step: pipeline.parents(step) for step in range(len(pipeline))}
    by_step = {finding.subject.position: finding for finding in findings}
    for step in TopologicalSorter(parents).static_order():
        if reached := [change for change in changes if _is_read(prober, change, step)]:
            await _run_step(prober, step, by_step, reached)
    for change in changes:
        change.is_harmful |= len(pipeline) - 1 in change.outputs


def _is_read(prober: Prober, change: _Change, step: int) -> bool:
    """Return True if a step may read a value that has changed."""
    plan = prober.compiled.plan
    changed = [earlier for earlier in change.outputs if plan.depends_on(step, earlier)]
    # The effects of a child run have the names of the child's steps.
    may_act = step in change.row.parents or _list_effects(change.row.entry, plan.name(step))
    if may_act and not (change.has_receipts or change.is_harmful):
        return True
    if change.is_harmful or not changed:
        return False
    declared = prober.compiled.pipeline.block[step]
    if runs_code(declared):
        return step not in prober.read or not prober.read[step].isdisjoint(changed)
    assert declared._prompt is not None
    old, new = (
        {plan.name(earlier): decode_output(outputs[earlier]) for earlier in changed}
        for outputs in (change.row.outputs, change.outputs)
    )
    try:
        return not all(
            is_same_value(value_of(name, NO_TASK, old), value_of(name, NO_TASK, new))
            for name in declared._prompt.placeholders
            if name in old or name.partition(".")[0] in old
        )
    except NonRetryableError:  # The new output lacks a field.
        return True


async def _run_step(
    prober: Prober, step: int, findings: Mapping[int, StepFinding], changes: Sequence[_Change]
) -> None:
    """Run a step on the changed outputs, and add its output to each change if that differs."""
    declared = prober.compiled.pipeline.block[step]
    if not can_run_alone(declared):
        for change in changes:
            change.is_harmful = True
        return
    finding = findings.get(step)
    function = finding.function if finding else replace(prober.compiled.functions[step], key=None)
    replies = await prober.run(
        [
            ProbeCall(change.row, step, "", change.outputs, has_receipts=change.has_receipts)
            for change in changes
        ]
    )
    differing = list[tuple[_Change, bytes | None]]()
    for change, reply in zip(changes, replies, strict=True):
        if _list_effects(reply.entry) != _list_effects(change.row.entry, declared.name):
            change.is_harmful = True
        elif not await agree(function, NO_TASK, change.row.outputs[step], reply.data):
            differing.append((change, reply.data))
    if finding is not None and finding.is_suspect:
        differing = await _without_noise(prober, finding, differing)
    for change, data in differing:
        if data is None:
            change.is_harmful = True
        else:
            change.outputs[step] = data


async def _without_noise(
    prober: Prober, finding: StepFinding, differing: Sequence[tuple[_Change, bytes | None]]
) -> list[tuple[_Change, bytes | None]]:
    """Return the changes after which the strong model also returns another output."""
    step = finding.subject.position
    strong = finding.subject.models.strong
    before = await prober.run([ProbeCall(change.row, step, strong) for change, _ in differing])
    after = await prober.run(
        [ProbeCall(change.row, step, strong, change.outputs) for change, _ in differing]
    )
    return [
        outcome
        for outcome, old, new in zip(differing, before, after, strict=True)
        if not await agree(finding.function, NO_TASK, old.data, new.data)
    ]


def _list_effects(entry: Entry, *steps: str) -> list[tuple[str, str]]:
    """Return the effects of these steps, or of all steps."""
    effects = (effect for effect in entry.effects if not steps or effect.step in steps)
    return sorted(
        (effect.name, effect.arguments) for effect in effects if effect.status != "failed"
    )
