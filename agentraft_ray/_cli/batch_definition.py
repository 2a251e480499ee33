"""The pipeline and settings with which a batch last ran."""

from __future__ import annotations

import contextlib
import json
import re
from pathlib import Path

from agentraft_ray._cli.prompt_options import PromptJob
from agentraft_ray._engine.definitions import Definition, definition_in
from agentraft_ray._util.identity import digest
from agentraft_ray.batch._export import input_urls
from agentraft_ray.checkpoint._batches.table import BatchTable, Transaction, batch_names
from agentraft_ray.client import Client
from agentraft_ray.errors import BatchNotFound, InvalidConfig

__all__ = ["default_batch_name", "keep_prompt", "last_definition", "last_prompt"]

_NAME_IN_0_4 = re.compile(r"prompt-[0-9a-f]{12}")  # Later default names are longer.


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
    is_script = own.is_script or shared.is_script
    return Definition(own.pipeline, own.verifier or shared.verifier, own.settings, is_script)


async def keep_prompt(client: Client, name: str, version: str, job: PromptJob) -> None:
    """Store the prompt of a batch's version, unless one of its URLs may hold credentials."""

    async def write(transaction: Transaction) -> None:
        transaction.writes[f"job.{version}"] = json.dumps(job).encode()

    if not set("@?") & set(str(job.options["base_url"])):
        await BatchTable(client.logs, name).transact(write)


async def last_prompt(client: Client, name: str) -> PromptJob | None:
    """Return the prompt with which the batch last ran, or None if it ran a pipeline."""
    table = BatchTable(client.logs, name)
    field = f"job.{(await table.head()).version}"
    stored = (await table.read([field]))[1].get(field)
    return PromptJob(*json.loads(stored)) if stored else None


async def default_batch_name(client: Client, job: PromptJob, rows: str, output: str | None) -> str:
    """Return the name of a prompt's batch. An edited prompt keeps the batch and its decisions.

    Raises:
        InvalidConfig: Release 0.4, whose names depend on the prompt, ran another one on this input.
    """
    paths = [_absolute(path) for path in (rows, output) if path]
    name = f"prompt-{digest(ascii(paths).encode()).hex()[:16]}"
    settings = ascii((job.template, job.output, *job.models))
    old_name = f"prompt-{digest(ascii((settings, paths[0])).encode()).hex()[:12]}"
    others = filter(_NAME_IN_0_4.fullmatch, reversed(await batch_names(client.logs)))
    options = []
    for candidate in (name, old_name, *others):
        with contextlib.suppress(BatchNotFound):
            head = await BatchTable(client.logs, candidate).head()
            if candidate in (name, old_name):
                return candidate
            if input_urls(rows)[0] in head.inputs:
                options.append(f"--name {candidate}")
    if options:
        raise InvalidConfig(
            f"A batch of release 0.4 has read {rows!r} with another prompt, schema or model. To "
            f"keep its results and decisions, pass {' or '.join(options)}. To start without them, "
            "pass a new --name."
        )
    return name


def _absolute(path: str) -> str:
    return path if "://" in path else str(Path(path).resolve())
