"""Collects the labels in a store: audits, known answers, reviews and the verdicts of checks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from agentraft_ray.checkpoint._batches.table import BatchTable
from agentraft_ray.checkpoint._log.wait_index import batch_of
from agentraft_ray.checkpoint._run_store import RunMeta
from agentraft_ray.client._client import Client
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.errors import BatchNotFound
from agentraft_ray.evaluation._audit.audit import Audit
from agentraft_ray.evaluation._audit.trained_rows import TrainedRows
from agentraft_ray.evaluation._training.dataset import LabelledOutput, row_keys
from agentraft_ray.verifier._prompt import compact
from agentraft_ray.verifier.calibration._cases import AUDIT, LabelledCase


async def stored_outputs(
    client: Client,
    batches: Sequence[str],
    load: Callable[[Client, str], Awaitable[Coordinator | None]] | None = None,
) -> list[LabelledOutput]:
    """Return the labelled outputs of batches, or else of all finished runs.

    An audit's label or a known answer replaces the label that a log gives the same output, unless
    a reviewer has rejected or corrected it. `load` returns a batch's pipeline, whose key decides
    the labels of further outputs.
    """
    cases = [] if batches else await client.labelled_cases(trust_verifiers=True)
    for name in batches:
        coordinator = await load(client, name) if load else None
        cases += (
            await _logged_cases(client, name) + await Audit(coordinator or client, name).cases()
        )
    distinct: dict[tuple[str, str, str], LabelledCase] = {}
    for case in cases:
        key = case.request.task.id, case.request.step.name, compact(case.request.output)
        is_denied = key in distinct and distinct[key].origin == "log:denied"
        if not (is_denied and case.origin == AUDIT and case.is_right):
            distinct[key] = case
    ids: dict[str | None, str | None] = {}
    for name in filter(None, {batch_of(key[0]) for key in distinct}):
        with suppress(BatchNotFound):
            ids[name] = (await BatchTable(client.logs, name).head()).settings.id_column
    return [
        LabelledOutput(case, place=f"run {key[0]}", id_column=ids.get(batch_of(key[0])))
        for key, case in distinct.items()
    ]


async def _logged_cases(client: Client, batch: str) -> list[LabelledCase]:
    table, cases = BatchTable(client.logs, batch), []
    async for entries in table.scan():
        run_ids = sorted(run_id for entry in entries for run_id in table.run_ids(entry))
        metas = zip(run_ids, await client.store.metas(run_ids), strict=True)
        kept = [run_id for run_id, meta in metas if isinstance(meta, RunMeta) and not meta.expired]
        cases += await client.labelled_cases(kept, trust_verifiers=True)
    return cases


async def mark_trained(client: Client, outputs: Sequence[LabelledOutput]) -> None:
    """Keep the rows of these outputs from certifying an error bound."""
    await TrainedRows(client.logs).add(row_keys(outputs))
    cases = [output.case for output in outputs]
    for name in batches_of(outputs):
        with suppress(BatchNotFound):  # A file may come from another store.
            await Audit(client, name).mark_trained(cases)


def batches_of(outputs: Sequence[LabelledOutput]) -> set[str]:
    """Return the names of the batches that the outputs come from."""
    return {name for output in outputs if (name := batch_of(output.case.request.task.id))}
