"""Finds the tools, rules and effects that were edited since a row ran.

An experiment may reuse a recorded result only if the code that produced it is unchanged.

After an edit of a helper function, or of nothing but constants, every rule, tool and effect counts
as edited.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, field
from functools import cached_property

from msgspec import msgpack

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.compiler.step_code import OUTSIDE_FUNCTIONS, PipelineCode
from agentraft_ray._core.compiler.versions import short_digest
from agentraft_ray.batch._rows.versions import PipelineVersion, functions_field


@dataclass
class EditedCalls:
    """The comparison of a pipeline's functions with those that a batch's rows have run."""

    batch: BatchTable
    compiled: CompiledPipeline
    _stored: dict[str, dict[str, str]] = field(default_factory=dict)

    @cached_property
    def _present(self) -> tuple[dict[str, str], set[str]]:
        code = PipelineCode(self.compiled.pipeline, self.compiled.verifier)
        return code.function_digests(), code.list_entry_points()

    async def find(self, row: Entry, calls: set[str], others: Collection[str]) -> set[str]:
        """Return the `calls` of a row that an edit may affect. `others` are its remaining calls."""
        head = await self.batch.head(max_age_s=math.inf)
        # A collected row has no code of its own, so the code at its collection stands for it.
        version = row.version.rpartition("+")[2] if row.code else head.version
        stored = await self._read(functions_field(version, row.code))
        if not stored:
            return calls if row.code != self.compiled.code else set()
        present, entry_points = self._present
        names = {short_digest(name): name for name in (*present, *calls, *others)}
        stored = {names.get(key, key): digest for key, digest in stored.items()}
        changed = {name for name in stored if present.get(name) != stored[name]}
        if changed == {OUTSIDE_FUNCTIONS}:
            # These statements hold constants, but also prompts and other declared settings.
            kept = PipelineVersion.of(self.compiled, head, ["edited_code"])
            return calls if kept.id == version else set()
        changed -= {OUTSIDE_FUNCTIONS, *entry_points}
        if changed - calls - {*others}:  # Any call may use an edited helper.
            return calls
        # A call that is not named after a function may run any function.
        return {name for name in calls if name in changed or (changed and name not in stored)}

    async def _read(self, name: str) -> dict[str, str]:
        if name not in self._stored:
            data = (await self.batch.read([name]))[1].get(name)
            self._stored[name] = msgpack.decode(data) if data else {}
        return self._stored[name]
