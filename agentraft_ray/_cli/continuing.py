"""The continuation of decided runs by `agentraft review` and its monitor.

A review process lacks the set-up of the user's program, such as the address of its model server. It
therefore only commits decided values, except in a `--prompt` job, which stores its servers.

A `--prompt` job is not continued if its `--engine` names a program.

The command applies decisions only if the batch is not paused, and if the pipeline and its verifier
are unchanged variables of an importable module. It finds pipelines by name.
"""

import asyncio
import logging
from dataclasses import replace

from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._cli.batch_definition import last_definition, last_prompt
from agentraft_ray._cli.prompt_options import PromptJob
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.decided_values import may_continue
from agentraft_ray._core.engine.definitions import Definition, is_ambiguous, read_definition
from agentraft_ray._core.log.wait_index import batch_of
from agentraft_ray._core.protocol.state.releases import find_refusal
from agentraft_ray._util.blocking import user_threads
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.client import Client
from agentraft_ray.cluster._pipeline_references import load_pipeline
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.coordinator._wrap import create_coordinator
from agentraft_ray.errors import AgentRaftError, InvalidConfig, StoreError
from agentraft_ray.verifier._combined import may_call_model

_log = logging.getLogger("agentraft_ray")


class DecidedRuns:
    """The runs to continue in this process. A script is never imported, because it would run."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._waiting: set[str] = set()
        self._turn = asyncio.Lock()
        # A module is imported once, so its digest must not be computed again after an edit.
        self._code: dict[str, str] = {}

    def add(self, run_id: str) -> None:
        """Note a run without a parent that has received a decision."""
        self._waiting.add(run_id)

    async def continue_all(self) -> None:
        """Run the noted runs until they end or wait. Runs with a live owner stay noted."""
        async with self._turn:
            store = self._client.store
            groups = dict[str, str]()
            noted = list(self._waiting)
            self._waiting.clear()
            try:
                if noted:
                    for run_id in await store.inboxes(noted):
                        meta = await self._client.logs.meta(run_id)
                        if await store.lease_alive(meta.token.owner):
                            self.add(run_id)
                        else:
                            groups[batch_of(run_id) or f"/{run_id}"] = run_id
                for run_id in groups.values():  # One row stands for its whole batch.
                    await self._continue(run_id)
            except StoreError:
                self._waiting.update(noted)
                raise

    async def _continue(self, run_id: str) -> None:
        try:
            if (compiled := await self.pipeline_of(run_id)) is None:
                return
            async with self._coordinator(compiled) as coordinator:
                if name := batch_of(run_id):
                    await coordinator.batch(name=name).aio.continue_decided()
                elif await may_continue(self._client.logs, compiled, run_id):
                    await coordinator.resume(run_id)
        except StoreError:
            raise
        except AgentRaftError as error:
            _log.warning(
                "The decision is stored, but run %s did not continue: %s",
                run_id,
                error,
                extra={"run_id": run_id},
            )

    def _coordinator(self, compiled: CompiledPipeline) -> Coordinator:
        logs = self._client.logs
        lease_ttl_s = self._client.lease_ttl_s
        return create_coordinator(compiled, logs.store, logs.cipher, lease_ttl_s=lease_ttl_s)

    async def pipeline_of(self, run_id: str) -> CompiledPipeline | None:
        """Load the pipeline of a run without a parent, or return None if it is not importable.

        Raises:
            InvalidConfig: The pipeline has changed or is ambiguous, or the run's batch is paused.
        """
        client = self._client
        if not (name := batch_of(run_id)):
            admitted = await client.logs.admitted_plan(run_id)
            if await is_ambiguous(client.store, admitted.definition_id):
                raise InvalidConfig(
                    "Several pipelines have its name and steps. Use the run's own program, or "
                    "`agentraft resume --pipeline`."
                )
            compiled = await self._load(await read_definition(client.store, admitted.definition_id))
            state = await client.logs.fold(run_id)
            if compiled and (refusal := find_refusal(state, compiled.plan, is_requested=False)):
                raise InvalidConfig(f"Its pipeline has changed: {refusal.changed}.")
            return compiled
        head = await BatchTable(client.logs, name).head()
        prompt = await last_prompt(client, name)
        if head.pause is not None and not await client.has_ended(run_id):
            raise InvalidConfig("Its batch is paused.")
        definition = await last_definition(client, name)
        compiled = await self._load(definition, prompt)
        version = compiled and PipelineVersion.of(compiled, head)
        if version and (version.id, version.code) != (head.version, head.code):
            if prompt:
                prompt.with_engine(None)  # This names the settings that the store lacks.
            raise InvalidConfig("The pipeline has changed since its batch last ran.")
        return compiled

    async def _load(
        self, definition: Definition | None, prompt: PromptJob | None = None
    ) -> CompiledPipeline | None:
        if definition is None or definition.is_script or not (prompt or definition.pipeline):
            return None
        path = definition.pipeline
        compiled = await user_threads.run(
            load_pipeline,
            prompt.pipeline if prompt else path,
            definition.verifier,
            definition.settings,
        )
        if path and self._code.setdefault(path, compiled.code) != compiled.code:
            raise InvalidConfig("Its code has changed since this process imported it.")
        has_servers = prompt and prompt.has_same_servers and not prompt.withheld
        has_set_up = has_servers and not may_call_model(compiled.verifier)
        return replace(compiled, only_commits=not has_set_up)
