"""The input columns and step outputs that an export reads from the logs of its rows."""

from __future__ import annotations

from collections.abc import Sequence

from agentraft_ray._values.codec import decode_output
from agentraft_ray.batch._schema import Record, cell_text
from agentraft_ray.checkpoint._batches.table import BatchTable, Entry
from agentraft_ray.client import Client
from agentraft_ray.errors import InvalidConfig, RunExpired, RunNotFound

__all__ = ["Included"]


class Included:
    """The additional columns of one export. They come from the same run as each row's output."""

    def __init__(self, client: Client, inputs: Sequence[str], steps: Sequence[str]) -> None:
        if isinstance(inputs, str) or isinstance(steps, str):
            raise InvalidConfig(
                f"inputs and steps must be lists of names, got {inputs!r} and {steps!r}."
            )
        self._client, self._inputs, self._steps = client, inputs, steps
        self.names = [*(f"inputs_{name}" for name in inputs), *(f"steps_{name}" for name in steps)]
        self._unseen: set[str] | None = None

    async def cells(self, table: BatchTable, entry: Entry) -> Record:
        """Return a row's cells, which are None for missing values. Raises RunExpired."""
        found: Record = {}
        if self.names and entry.has_run:
            run_id = table.run_id(entry, (entry.result or entry).generation)
            try:
                found = await self._read(run_id)
            except (RunNotFound, RunExpired) as error:
                if entry.log_index or entry.generation:  # Otherwise it is being created.
                    raise RunExpired(
                        f"The inputs and steps of row {entry.id!r} have expired with its run. "
                        "Export the batch without them.",
                        run_id=run_id,
                        outcome=entry.status,
                    ) from error
        return {name: cell_text(found.get(name)) for name in self.names}

    async def _read(self, run_id: str) -> Record:
        state = await self._client.logs.fold(run_id)
        inputs = decode_output(state.task.inputs)
        found = {f"inputs_{name}": inputs[name] for name in self._inputs if name in inputs}
        steps = {name: at for name in self._steps if (at := state.plan.index_of(name)) is not None}
        committed = tuple(filter(state.is_committed, steps.values()))
        outputs = await self._client.outputs_of(state, None).fetch(committed)
        for name, at in steps.items():
            found[f"steps_{name}"] = decode_output(outputs[at]) if at in committed else None
        self._unseen = set(self.names if self._unseen is None else self._unseen) - found.keys()
        return found

    def check_names(self) -> None:
        """Raise InvalidConfig for a name that none of the runs had."""
        if self._unseen:
            kind, _, name = min(self._unseen).partition("_")
            raise InvalidConfig(
                f"{kind} must name {kind} of the selected rows, got {name!r}. Correct the name."
            )
