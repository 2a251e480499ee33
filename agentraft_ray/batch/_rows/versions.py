"""The version of a pipeline: its fingerprint, and the other settings that its steps declare."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from msgspec import msgpack

from agentraft_ray._protocol.plan import Plan, PlanSpec, plan_of
from agentraft_ray._util.version_ids import covers
from agentraft_ray._worker.compiled_pipeline import CompiledPipeline
from agentraft_ray.checkpoint._batches.table import BatchTable, Entry, Head, Transaction

__all__ = ["PipelineVersion", "count_mixed_rows", "has_same_work", "version_after"]


@dataclass(frozen=True, slots=True)
class PipelineVersion:
    """The version that rows store.

    Attributes:
        steps: A digest for each step of the settings outside the fingerprint.
        code: The digest of the steps' code, which is not part of `id`.
        work: The digests in `steps` without the verifiers of declared children.
    """

    id: str
    steps: dict[str, str]
    code: str
    work: dict[str, str]
    plan: Plan

    @classmethod
    def of(cls, compiled: CompiledPipeline) -> PipelineVersion:
        return cls(
            compiled.version,
            compiled.step_settings,
            compiled.code,
            compiled.work_settings,
            compiled.plan,
        )

    @classmethod
    async def read(cls, table: BatchTable, version: str) -> PipelineVersion | None:
        """Return a stored version without its `code`, or None if no row has run under it."""
        fields = f"v{version}", f"w{version}", f"p{version}"
        steps, work, spec = map((await table.read(fields))[1].get, fields)
        if steps is None or spec is None:
            return None
        plan = plan_of(msgpack.decode(spec, type=PlanSpec))
        return cls(version, msgpack.decode(steps), "", msgpack.decode(work or steps), plan)

    def append_to(self, ids: str) -> str:
        """Return the version of a row that has run under `ids`, and continues under this one."""
        return ids if self.id in ids.split("+") else f"{ids}+{self.id}"

    async def store(self, table: BatchTable) -> None:
        """Store the digests of the steps, so that later versions can be compared with them."""
        field = f"v{self.id}"

        async def write(transaction: Transaction) -> None:
            transaction.writes[field] = msgpack.encode(self.steps)
            transaction.writes[f"p{self.id}"] = msgpack.encode(self.plan.spec)
            if self.work != self.steps:
                transaction.writes[f"w{self.id}"] = msgpack.encode(self.work)

        if not (await table.read([f"p{self.id}"]))[1]:
            await table.transact(write)

    async def find_changed_steps(self, table: BatchTable, ids: str) -> set[str]:
        """Return the steps that differ in a row's version, or all steps if that is unknown."""
        fields = [f"v{part}" for part in ids.split("+") if part != self.id]
        found = (await table.read(fields))[1] if fields else {}
        others: list[dict[str, Any]] = [
            msgpack.decode(found[field]) if field in found else {} for field in fields
        ]
        return {
            name
            for steps in others
            for name, own in self.steps.items()
            if not covers(own, steps.get(name, ""))
        }

    async def find_changed_work(self, table: BatchTable, ids: str) -> set[str]:
        """Return the steps that differ in more than the verifiers of their declared children."""
        changed = set[str]()
        for part in ids.split("+"):
            names = await self.find_changed_steps(table, part)
            found = (await table.read([f"w{part}", f"v{part}"]))[1] if names else {}
            stored = found.get(f"w{part}") or found.get(f"v{part}")
            work = msgpack.decode(stored) if stored else {}
            changed |= {name for name in names if not covers(self.work[name], work.get(name, ""))}
        return changed


def has_same_work(ids: str, version: str) -> bool:
    """Return True if a row's version differs from `version` in nothing but its checks."""
    work = version.partition(".")[0]
    return all(covers(work, part.partition(".")[0]) for part in ids.split("+"))


def count_mixed_rows(head: Head, version: str) -> int:
    """Return the number of stale rows that differ from `version` in more than their checks."""
    return sum(count for ids, count in head.versions.items() if not has_same_work(ids, version))


def version_after(entry: Entry, claims: Mapping[str, int]) -> str:
    """Return a row's version, with the versions that have claimed its run since it was read."""
    added = (version for version, position in claims.items() if position >= entry.log_index)
    return "+".join(dict.fromkeys([*entry.version.split("+"), *added]))
