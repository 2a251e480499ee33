"""The pipelines that commands name, and their coordinators in this process or on a cluster."""

import logging
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from agentraft_ray._cli.cluster import use_local_ray
from agentraft_ray._cli.options import RunOptions, with_client
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, RunSettings
from agentraft_ray._core.engine.definitions import Definition
from agentraft_ray._core.engine.observers import EventHook
from agentraft_ray._core.protocol.state.releases import find_refusal
from agentraft_ray._settings import ClusterSettings, create_cipher, create_store, load_settings
from agentraft_ray._util.event_loop import run_sync_loop
from agentraft_ray.cluster._pipeline_references import keep, load_pipeline, pipeline_of_run
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.coordinator._notify.destinations import notifications_of
from agentraft_ray.coordinator._wrap import create_coordinator, warn_about_missing
from agentraft_ray.errors import AgentRaftError, FingerprintMismatch, InvalidConfig
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.serve.settings import ServeSettings

if TYPE_CHECKING:
    from agentraft_ray.client import Client
    from agentraft_ray.cluster import Cluster


_log = logging.getLogger("agentraft_ray")


def names_input(argument: str) -> bool:
    """Return whether an argument that may be a pipeline is a URL, a glob or an existing path."""
    if argument in load_settings(ServeSettings).pipelines:
        return False
    return "://" in argument or "*" in argument or Path(argument).exists()


def resolve_pipeline(
    pipeline: str, verifier: str, settings: RunOptions, base: RunSettings | None = None
) -> Definition:
    """Resolve a pipeline's import path or configured name, with its verifier and settings.

    An import path that appears exactly once under [serve.pipelines] uses that entry's verifier and
    settings, unless `verifier` is given. `base` supplies the settings that neither the options nor
    the file set.

    Raises:
        InvalidConfig: `pipeline` is neither an import path nor a configured name.
    """
    known = load_settings(ServeSettings).pipelines if pipeline else {}
    found = (
        [known[pipeline]]
        if pipeline in known
        else [entry for entry in known.values() if entry.path == pipeline and not verifier]
    )
    if len(found) == 1:
        [named] = found
        return Definition(
            named.path, verifier or named.verifier, settings.over(named.run_settings(base))
        )
    if ":" in pipeline or not pipeline:
        return Definition(pipeline, verifier, settings.over(base or RunSettings()))
    names = ", ".join(sorted(known)) or "none"
    raise InvalidConfig(
        "PIPELINE must be module:variable or a name under [serve.pipelines] in agentraft.toml, "
        f"got {pipeline!r}. Configured names: {names}"
    )


def connect_or_launch(deployment: ClusterSettings) -> Cluster:
    """Connect to the configured deployment, or launch it."""
    deployment = use_local_ray(deployment)
    from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - slow import

    return Cluster.auto(
        **{
            name: value
            for name in deployment.model_fields_set
            if (value := getattr(deployment, name)) is not None
        }
    )


class _Process:
    """A source of coordinators in this process, with the same methods as `Cluster`."""

    def __init__(
        self, deployment: ClusterSettings, on_event: EventHook | None, *, is_dry: bool
    ) -> None:
        self.store = create_store(deployment)
        self._deployment = deployment
        self._on_event = on_event
        self._is_dry = is_dry
        self._notify = None if is_dry else notifications_of(deployment).validate()

    def coordinator(
        self,
        pipeline: Pipeline | str,
        verifier: str | None,
        settings: RunSettings,
        on_event: EventHook | None,
    ) -> Coordinator:
        """Return a coordinator for a pipeline, and record its import path in the store."""
        compiled = load_pipeline(pipeline, verifier or "", settings)
        coordinator = self._create_coordinator(compiled, on_event)
        coordinator.rewrap = partial(
            self.coordinator, verifier=verifier, settings=settings, on_event=on_event
        )
        if isinstance(pipeline, str) and not self._is_dry:
            run_sync_loop().run(keep(self.store, compiled))
        return coordinator

    def coordinator_of(self, run_id: str) -> Coordinator:
        """Return a coordinator for the pipeline of an existing run."""
        compiled = with_client(
            self._deployment,
            lambda client: pipeline_of_run(client.logs, run_id, _configured_pipelines()),
            follows=True,
        )
        return self._create_coordinator(compiled, self._on_event)

    def _create_coordinator(
        self, compiled: CompiledPipeline, on_event: EventHook | None
    ) -> Coordinator:
        warn_about_missing(compiled.verifiers)
        return create_coordinator(
            compiled,
            self.store,
            create_cipher(self._deployment),
            on_event,
            lease_ttl_s=self._deployment.lease_ttl_s,
            notify=self._notify,
        )


@contextmanager
def in_process(
    deployment: ClusterSettings, on_event: EventHook | None = None, *, is_dry: bool = False
) -> Iterator[_Process]:
    """Open the configured store, and yield a source of coordinators for blocking calls.

    Args:
        deployment: The settings of the store.
        on_event: The hook of the coordinators for existing runs.
        is_dry: Whether to neither record pipelines nor send notifications.
    """
    process = _Process(deployment, on_event, is_dry=is_dry)
    try:
        run_sync_loop().run(process.store.open())
        yield process
    finally:
        run_sync_loop().run(process.store.close())


@contextmanager
def as_ctrl_c(number: signal.Signals) -> Iterator[None]:
    """Make a signal raise KeyboardInterrupt, which suspends the runs of a blocking call."""
    previous = signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(number, previous)


async def check_recorded_pipeline(client: Client, run_id: str) -> CompiledPipeline:
    """Return a run's pipeline, or raise FingerprintMismatch if a fork would need --pipeline."""
    found = await pipeline_of_run(client.logs, run_id, _configured_pipelines())
    if find_refusal(await client.logs.fold(run_id), found.plan, is_requested=False):
        raise FingerprintMismatch(
            f"The pipeline of run {run_id} has changed. To use its current code, pass "
            "--pipeline package.module:attribute.",
            run_id=run_id,
        )
    return found


def _configured_pipelines() -> Iterator[CompiledPipeline]:
    """Yield the pipelines under [serve.pipelines] that can be imported in this process."""
    for name, entry in load_settings(ServeSettings).pipelines.items():
        try:
            yield load_pipeline(entry.path, entry.verifier, entry.run_settings())
        except AgentRaftError as error:
            _log.warning("pipeline %s of [serve.pipelines] cannot be loaded: %s", name, error)
