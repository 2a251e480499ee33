"""Measurement of a batch's error rate from human labels on a random sample of its outputs.

The sample and the labels are stored with the batch, so they are encrypted and deleted with it.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import get_args

import msgspec

from agentraft_ray.batch import AsyncBatch
from agentraft_ray.checkpoint._batches.table import BatchTable, Entry, Head, Transaction
from agentraft_ray.client._cases import cases_of_run
from agentraft_ray.client._client import Client
from agentraft_ray.errors import InvalidConfig, RunExpired, RunNotFound
from agentraft_ray.evaluation._audit.sampling import (
    AuditEstimate,
    Judgment,
    Sampler,
    Stratum,
    estimate,
    in_order,
    is_replaced,
    proportional,
)
from agentraft_ray.taxonomy import ErrorType
from agentraft_ray.verifier._prompt import compact, request_text
from agentraft_ray.verifier.base import VerifyInput
from agentraft_ray.verifier.calibration._cases import AUDIT, LabelledCase

__all__ = ["AuditItem", "BatchAudit", "check_label", "given_text"]

_SAMPLE, _LABELS = "audit", "audit.labels"
_MAX_GIVEN_CHARS = 100_000


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditItem:
    """An output for a reviewer to label.

    It does not include the verifier's score, which would influence the reviewer.

    Attributes:
        run_id: The run that produced the output.
        given: The goal, the inputs, the earlier outputs and the tool results, as text.
        effects: One line for each effect of the run.
        output: The output, as text.
    """

    run_id: str
    given: str
    effects: tuple[str, ...]
    output: str


def check_label(label: Judgment) -> None:
    """Raise InvalidConfig if a label is invalid."""
    if label not in get_args(Judgment):
        raise InvalidConfig(
            f"a label must be one of {', '.join(get_args(Judgment))}, got {label!r:.50}."
        )


def given_text(request: VerifyInput) -> str:
    """Return the text of `AuditItem.given`."""
    return request_text(request, _MAX_GIVEN_CHARS)


class _Sample(msgspec.Struct, frozen=True):
    strata: tuple[Stratum, ...]
    batch_version: tuple[int, int]
    seed: int = 0
    discarded: int = 0


def _version_of(head: Head) -> tuple[int, int]:
    return head.counts["succeeded"], head.ended


class BatchAudit:
    """The measurement of how many outputs of a batch are wrong.

    Call `draw` once, and then `label` the outputs that `unlabelled` returns, in that order. Several
    processes can work on one audit. Methods raise `BatchNotFound` if the batch does not exist, and
    `InvalidConfig` if they need a sample and none has been drawn.

    Args:
        client: The client of the batch's store, such as ``coordinator.client``.
        name: The name of the batch.
    """

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._table = BatchTable(client.logs, name)

    async def is_drawn(self) -> bool:
        """Return True if the batch has a sample."""
        await self._table.head()
        return _SAMPLE in (await self._table.read([_SAMPLE]))[1]

    async def draw(self, *, seed: int | None = None, again: bool = False) -> None:
        """Draw a random sample of the rows that have a result, unless the batch has a sample.

        If a retry, a fork or a corrected input has replaced a sampled output, this always draws a
        new sample that is independent of the old one.

        Args:
            seed: The seed of the sample. Defaults to that of the existing sample, or to 0.
            again: Whether to replace an existing sample, for example after more rows have run.
                Existing labels are kept, and count once the new sample reaches their outputs. If
                rows were only added and the seed is the same, the order is kept.

        Raises:
            InvalidConfig: No row has succeeded.
        """
        # Reading the status copies later decisions from the logs to the rows.
        await AsyncBatch(self._client, self._table.name).status()
        version = _version_of(await self._table.head())
        old = (await self._read())[0] if await self.is_drawn() else _Sample((), version)
        is_discarded = await self._is_replaced(old)
        if old.strata and not again and not is_discarded:
            return
        seed, discarded = old.seed if seed is None else seed, old.discarded + is_discarded
        sampler = Sampler(seed, discarded)
        async for entries in self._table.scan():
            sampler.add(self._scores(entries).items())
        if not is_discarded and await self._is_replaced(old):  # A repair ended during the scan.
            await self.draw(seed=seed)
            return
        if not (strata := sampler.strata()):
            raise InvalidConfig(
                f"batch {self._table.name!r} has no successful rows to audit. Run the batch first."
            )

        async def store(transaction: Transaction) -> None:
            if not await self.is_drawn() or (await self._read())[0] == old:
                transaction.writes[_SAMPLE] = msgspec.msgpack.encode(
                    _Sample(strata, version, seed, discarded)
                )

        await self._table.transact(store)

    def _scores(self, entries: Iterable[Entry]) -> dict[str, float]:
        """Return the scores by run id. A row keeps its result until a repair has succeeded."""
        return {
            self._table.run_id(entry, result.generation): entry.score
            for entry in entries
            if (result := entry.result) is not None
        }

    async def _is_replaced(self, sample: _Sample) -> bool:
        if not sample.strata or sample.batch_version == _version_of(await self._table.head()):
            return False
        keys = [run_id.split(".")[1] for run_id in in_order(sample.strata)]
        entries = await self._table.entries([*(await self._table.positions_of(keys)).values()])
        return is_replaced(sample.strata, self._scores(entries))

    async def _read(self) -> tuple[_Sample, dict[str, Judgment]]:
        _, values = await self._table.read([_SAMPLE, _LABELS])
        if _SAMPLE not in values:
            await self._table.head()
            raise InvalidConfig(
                f"batch {self._table.name!r} has no audit sample yet. Draw a sample first."
            )
        labels = (
            msgspec.msgpack.decode(values[_LABELS], type=dict[str, Judgment])
            if _LABELS in values
            else {}
        )
        return msgspec.msgpack.decode(values[_SAMPLE], type=_Sample), labels

    async def unlabelled(self, count: int = 1) -> list[AuditItem]:
        """Return the next outputs of the sample that have no label."""
        sample, labels = await self._read()
        run_ids = itertools.islice(
            (run_id for run_id in in_order(sample.strata) if run_id not in labels), count
        )
        return [await self._item(run_id) for run_id in run_ids]

    async def label(self, run_id: str, label: Judgment) -> None:
        """Durably record a reviewer's label for a sampled output and its effects.

        A later label of the same output replaces an earlier one.

        Args:
            run_id: The run that produced the output.
            label: "right", "wrong" or "unsure".

        Raises:
            InvalidConfig: The label is invalid, or the run is not in the sample.
        """
        check_label(label)

        async def store(transaction: Transaction) -> None:
            sample, labels = await self._read()
            if not any(run_id in stratum.run_ids for stratum in sample.strata):
                raise InvalidConfig(
                    f"run_id must be in the audit sample of batch {self._table.name!r}, got "
                    f"{run_id!r:.150}."
                )
            transaction.writes[_LABELS] = msgspec.msgpack.encode(labels | {run_id: label})

        await self._table.transact(store)

    async def estimate(self) -> AuditEstimate:
        """Return the error rate that the labels so far imply.

        Once sampled outputs have been replaced, there is no estimate until the next `draw`.
        """
        sample, labels = await self._read()
        return replace(
            estimate(sample.strata, {} if await self._is_replaced(sample) else labels),
            is_outdated=sample.batch_version != _version_of(await self._table.head()),
        )

    async def cases(self, *, representative: bool = True) -> list[LabelledCase]:
        """Return the labelled outputs as `LabelledCase` objects for the pipeline's last step.

        Outputs that are labelled "unsure" or whose logs have expired are omitted.

        Args:
            representative: Whether to return only a subset that represents the whole batch, as
                `Calibration.measure` requires. The full sample over-represents suspect outputs,
                which makes it better for training.
        """
        sample, labels = await self._read()
        cases = []
        for run_id in proportional(sample.strata, labels) if representative else labels:
            if labels[run_id] != "unsure" and (case := await self._case(run_id)) is not None:
                # A reviewer does not name the class of an error, so use the class that denied
                # outputs get.
                expected = ErrorType.NONE if labels[run_id] == "right" else ErrorType.GOAL_DRIFT
                cases.append(replace(case, expected=expected, origin=AUDIT))
        return cases

    async def _case(self, run_id: str) -> LabelledCase | None:
        try:
            plan = (await self._client.logs.fold(run_id)).plan
            cases = await cases_of_run(self._client.logs, run_id)
        except (RunExpired, RunNotFound):
            return None
        return next(
            (
                case
                for case in reversed(cases)
                if case.is_right and case.request.step.name == plan.name(plan.size - 1)
            ),
            None,
        )

    async def _item(self, run_id: str) -> AuditItem:
        if (case := await self._case(run_id)) is not None:
            effects = (await self._client.result(run_id)).effects
            lines = tuple(
                f"{effect.name} {compact(dict(effect.arguments))}: {effect.status}"
                for effect in effects
            )
            given = given_text(case.request)
            return AuditItem(
                run_id=run_id, given=given, effects=lines, output=compact(case.request.output)
            )
        positions = await self._table.positions_of([run_id.split(".")[1]])
        try:
            [row] = await AsyncBatch(self._client, self._table.name).rows(
                positions=positions.values(), refresh=False
            )
        except RunExpired:
            row = None
        current = self._scores(await self._table.entries([*positions.values()]))
        if row is None or run_id not in current:
            return AuditItem(
                run_id=run_id, given="The run and its output have expired.", effects=(), output=""
            )
        lines = tuple(
            f"{effect.name} {compact(effect.arguments)}: {effect.status}" for effect in row.effects
        )
        return AuditItem(
            run_id=run_id,
            given=f"The run has expired. The id of its row is {row.id}.",
            effects=lines,
            output=compact(row.output),
        )
