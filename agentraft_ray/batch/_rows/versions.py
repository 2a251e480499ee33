"""The version of a pipeline in a batch: its fingerprint, its steps' settings, and their code.

The id contains a label for each step whose code differs from the code that the batch first ran.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec import msgpack

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head, KnownCode
from agentraft_ray._batch_table.table import BatchTable, Transaction
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.compiler.step_code import PipelineCode
from agentraft_ray._core.compiler.versions import short_digest
from agentraft_ray._core.protocol.data.plan import Plan, PlanSpec, plan_of
from agentraft_ray._util.version_ids import covers, with_code, without_code
from agentraft_ray.batch._rows.code_labels import inherited_label, label_code


class _VersionFields(NamedTuple):
    """The fields of a batch's table that store a version. Without `work`, `steps` applies."""

    steps: str
    work: str
    plan: str

    @classmethod
    def of(cls, version: str) -> _VersionFields:
        return cls(f"v{version}", f"w{version}", f"p{version}")


@dataclass(frozen=True, slots=True)
class PipelineVersion:
    """The version that rows store.

    Attributes:
        steps: A digest for each step of the settings outside the fingerprint, and of edited code.
        code: The digest of the steps' whole modules, which is not part of `id`.
        work: The digests in `steps` without the verifiers of declared children.
        known_code: The `Head.known_code` once this version has run.
        doubtful: The steps whose own code is unchanged, but whose other code has been edited since
            the batch last ran. They count as changed, unless the user has allowed `edited_code`.
    """

    id: str
    steps: dict[str, str]
    code: str
    work: dict[str, str]
    plan: Plan
    known_code: dict[str, tuple[KnownCode, ...]] = field(default_factory=dict)
    doubtful: tuple[str, ...] = ()

    @classmethod
    def of(
        cls, compiled: CompiledPipeline, head: Head, allow: Collection[str] = ()
    ) -> PipelineVersion:
        """Return the version that a pipeline has in the batch with this head."""
        code = label_code(compiled, head, keeps_results="edited_code" in allow)

        def add_code(digests: Mapping[str, str]) -> dict[str, str]:
            return {
                name: with_code(digest, code.labels.get(name)) for name, digest in digests.items()
            }

        work, _, checks = compiled.version.partition(".")
        return cls(
            f"{with_code(work, code.label)}.{checks}",
            add_code(compiled.step_settings),
            compiled.code,
            add_code(compiled.work_settings),
            compiled.plan,
            code.known,
            code.doubtful,
        )

    @classmethod
    async def read(cls, table: BatchTable, version: str) -> PipelineVersion | None:
        """Return a stored version without its `code`, or None if no row has run under it."""
        fields = _VersionFields.of(version)
        steps, work, spec = map((await table.read(fields))[1].get, fields)
        if steps is None or spec is None:
            return None
        plan = plan_of(msgpack.decode(spec, type=PlanSpec))
        return cls(version, msgpack.decode(steps), "", msgpack.decode(work or steps), plan)

    def append_to(self, ids: str) -> str:
        """Return the version of a row that has run under `ids`, and continues under this one."""
        return ids if self.id in ids.split("+") else f"{ids}+{self.id}"

    async def store(self, table: BatchTable, compiled: CompiledPipeline, code: str) -> None:
        """Store the digests with which later versions are compared. `code` is the `Entry.code`."""
        functions = functions_field(self.id, code)
        fields = _VersionFields.of(self.id)

        async def write(transaction: Transaction) -> None:
            transaction.writes[fields.steps] = msgpack.encode(self.steps)
            transaction.writes[fields.plan] = msgpack.encode(self.plan.spec)
            digests = PipelineCode(compiled.pipeline, compiled.verifier).function_digests()
            by_key = {short_digest(name): digest for name, digest in digests.items()}
            transaction.writes[functions] = msgpack.encode(by_key)
            if self.work != self.steps:
                transaction.writes[fields.work] = msgpack.encode(self.work)

        if not (await table.read([functions]))[1]:
            await table.transact(write)

    async def find_changed_steps(self, table: BatchTable, ids: str) -> set[str]:
        """Return the steps that differ in a row's version, or all steps if that is unknown."""
        changed = set[str]()
        for part in set(ids.split("+")) - {self.id}:
            steps = await self._read_digests(table, part, [_VersionFields.of(part).steps])
            changed |= {name for name, own in self.steps.items() if not covers(own, steps[name])}
        return changed

    async def find_changed_work(self, table: BatchTable, ids: str) -> set[str]:
        """Return the steps that differ in more than the verifiers of their declared children."""
        changed = set[str]()
        for part in ids.split("+"):
            if names := await self.find_changed_steps(table, part):
                fields = _VersionFields.of(part)
                work = await self._read_digests(table, part, [fields.work, fields.steps])
                changed |= {name for name in names if not covers(self.work[name], work[name])}
        return changed

    async def _read_digests(
        self, table: BatchTable, version: str, fields: list[str]
    ) -> defaultdict[str, str]:
        """Return the steps' digests from the first of a version's fields that exists."""
        found = (await table.read(fields))[1]
        data = next((found[name] for name in fields if name in found), None)
        digests: dict[str, str] = msgpack.decode(data) if data else {}
        label = inherited_label(version)
        if label and any(own.endswith(label) for own in self.steps.values()):
            digests = {
                name: with_code(digest.partition("@")[0], label) for name, digest in digests.items()
            }
        return defaultdict(str, digests)


def functions_field(version: str, code: str) -> str:
    """Return the field with the `function_digests` of the rows that have this version and code.

    Its keys are the `short_digest` of each name, so that the store reveals nothing of the source.
    """
    return f"functions.{version}.{code}"


def has_same_work(ids: str, version: str) -> bool:
    """Return True if a row's version differs from `version` in nothing but its checks."""
    work = version.partition(".")[0]
    return all(covers(work, part.partition(".")[0]) for part in ids.split("+"))


def count_mixed_rows(head: Head, version: str) -> int:
    """Return the number of stale rows that differ from `version` in more than their checks."""
    return sum(count for ids, count in head.versions.items() if not has_same_work(ids, version))


def version_after(entry: Entry, claims: Mapping[str, int]) -> str:
    """Return a row's version, with the versions that have claimed its run since it was read."""
    own = entry.version.split("+")
    known = {*map(without_code, own)}  # A claim does not name the code.
    added = (
        version
        for version, position in claims.items()
        if position >= entry.log_index and version not in known
    )
    return "+".join(dict.fromkeys([*own, *added]))
