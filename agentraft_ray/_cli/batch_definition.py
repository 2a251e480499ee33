"""The pipeline and settings with which a batch last ran."""

from __future__ import annotations

from agentraft_ray._engine.definitions import Definition, definition_in
from agentraft_ray.checkpoint._batches.table import BatchTable
from agentraft_ray.client import Client

__all__ = ["last_definition"]


async def last_definition(client: Client, name: str) -> Definition | None:
    """Return the settings of the batch's last run, and its import paths if they are known."""
    from agentraft_ray.actors.rpc.messages import decode  # noqa: PLC0415

    head = await BatchTable(client.logs, name).head()
    if not head.definition:
        return None
    own: Definition = decode(head.definition, Definition)
    # All pipelines with this fingerprint share one stored definition. It exists only if their
    # verifier can be imported.
    if (shared := await definition_in(client.store, head.fingerprint)) is None:
        return Definition("", own.verifier, own.settings)
    return Definition(own.pipeline, own.verifier or shared.verifier, own.settings)
