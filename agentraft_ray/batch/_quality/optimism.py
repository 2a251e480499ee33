"""Finds out whether the labels of a comparison may have shaped the new version."""

from collections.abc import Sequence

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.experiments import read_experiments
from agentraft_ray._batch_table.right_answers import LAST_STEP, RightAnswer
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable
from agentraft_ray._core.log.tasks import task_copy
from agentraft_ray.batch._quality.pairs import PairReader
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.pipeline._prompt import may_abstain

_TRAINED = "its labels have trained a classifier"
_REUSED = "its labels have graded an earlier experiment"


async def explain_optimism(
    reader: PairReader, positions: Sequence[tuple[int, int]], draw: str
) -> str:
    """Return why the verdict on the rows at these old and new positions is optimistic, or "".

    Labels that were given in the comparison's own `draw` are new, and cannot have shaped it.
    """
    of_new = await _read_answer_origins(reader.new, sorted(at for _, at in positions))
    ordered = sorted(positions)
    for start in range(0, len(ordered), CHUNK_ROWS):
        chunk = dict(ordered[start : start + CHUNK_ROWS])
        earlier = []
        for entry in await reader.old.entries([*chunk]):
            answer = _any_answer(entry) or of_new.get(chunk[entry.position])
            if answer is not None and answer.draw != draw:
                if answer.draw:
                    return _REUSED
                if answer.at < reader.new_head.created_at:
                    earlier.append(entry)
        if earlier and await _has_trained(reader, earlier):
            return _TRAINED
        if earlier and await _has_graded(reader, earlier):
            return _REUSED
    return ""


def _any_answer(entry: Entry) -> RightAnswer | None:
    """Return the right answer of the last step, or else that of an earlier step."""
    return next(filter(None, map(entry.right_answer, (LAST_STEP, *entry.supplied))), None)


async def _read_answer_origins(
    table: BatchTable, positions: Sequence[int]
) -> dict[int, RightAnswer]:
    """Return the origins of the right answers of some rows by position, without their values."""
    answers = {}
    for start in range(0, len(positions), CHUNK_ROWS):
        for entry in await table.entries(positions[start : start + CHUNK_ROWS]):
            if answer := _any_answer(entry):
                answers[entry.position] = replace(answer, value=None)
    return answers


async def _has_trained(reader: PairReader, entries: Sequence[Entry]) -> bool:
    version = await PipelineVersion.read(reader.new, reader.new_head.version)
    if version is None:
        return False
    spec = version.plan.spec
    voters = (voter for step in spec.block for stage in step.voters for voter in stage)
    if not (spec.policies.verifier or any(map(may_abstain, voters))):
        return False
    from agentraft_ray.batch._quality.trained_rows import TrainedRows  # noqa: PLC0415 - slow import

    logs = reader.client.logs
    trained = await TrainedRows.read(logs, ())
    tasks = await logs.tasks([*map(reader.old.run_id, entries)]) if trained.columns else {}
    for task in tasks.values():
        if await trained.includes(task_copy(task)):
            return True
    return False


async def _has_graded(reader: PairReader, entries: Sequence[Entry]) -> bool:
    logs = reader.client.logs
    for name, head in (await read_experiments(logs, reader.old.name, reader.old_head)).items():
        is_earlier = head.created_at < reader.new_head.created_at
        if is_earlier and await BatchTable(logs, name).find_positions(
            [entry.key for entry in entries]
        ):
            return True
    return False
