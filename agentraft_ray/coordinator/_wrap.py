"""The `wrap` function, which builds a coordinator from a pipeline and its settings.

This module assembles the store, verifier and runtime.
"""

import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from agentraft_ray._core.compiler.compiled_pipeline import (
    CompiledPipeline,
    RunSettings,
    compile_pipeline,
)
from agentraft_ray._core.compiler.named_models import find_step_with_model
from agentraft_ray._core.engine.child_forks import fork_child
from agentraft_ray._core.engine.definitions import DefinitionRecorder
from agentraft_ray._core.engine.executor import LocalPipeline
from agentraft_ray._core.engine.observers import EventHook, Mirror
from agentraft_ray._core.engine.provider_guard import ProcessGuard
from agentraft_ray._core.worker.child_runs import ChildRuns
from agentraft_ray._core.worker.local_breakers import LocalBreakers
from agentraft_ray._core.worker.step_runner import StepRunner
from agentraft_ray._core.worker.step_threads import StepThreads
from agentraft_ray._providers.connections import guard_process
from agentraft_ray._providers.prices import checked_prices
from agentraft_ray._providers.process_permits import checked_rate_limits
from agentraft_ray._util.import_paths import import_object
from agentraft_ray.breaker import CircuitBreaker
from agentraft_ray.checkpoint._default_store import DefaultStore
from agentraft_ray.checkpoint._encryption import Cipher, EncryptingCipher, NoCipher
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.checkpoint.base import CheckpointStore
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.client._client import Client
from agentraft_ray.config import AgentRaftConfig
from agentraft_ray.coordinator._coordinator import Coordinator, Rewrap
from agentraft_ray.coordinator._default_coordinator import DefaultCoordinator
from agentraft_ray.coordinator._local import LocalConnection
from agentraft_ray.coordinator._notify.destinations import NotifySettings, notifications_of
from agentraft_ray.errors import InvalidConfig, VerifierUnavailable
from agentraft_ray.events import Event
from agentraft_ray.limits import (
    DEPLOYMENT_LIMITS,
    Budget,
    Limits,
    OnBreakerOpen,
    OnUndecided,
    Price,
    RateLimit,
    changed_limits,
    policy_of,
)
from agentraft_ray.pipeline import Pipeline, Step
from agentraft_ray.pipeline._operations import VerifierLike
from agentraft_ray.pipeline._pipeline import as_pipeline
from agentraft_ray.pipeline._step import ray_options_of
from agentraft_ray.verifier._base import Verifier
from agentraft_ray.verifier.composite import as_verifier
from agentraft_ray.verifier.tiered import ImplicitVerifier, TieredVerifier

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings


_log = logging.getLogger("agentraft_ray")


class _Unset:
    """The default of a keyword argument, so that an explicit value can override `config`."""

    def __repr__(self) -> str:
        return "default"


_UNSET: Any = _Unset()


class ClusterPort(Protocol):
    """The interface that `wrap(cluster=)` requires of a cluster."""

    def coordinator(
        self,
        pipeline: Pipeline | str,
        verifier: VerifierLike | str | None,
        settings: RunSettings,
        on_event: EventHook | None,
    ) -> Coordinator:
        """Return a coordinator whose runs execute on the cluster.

        A pipeline that is given as an import path is registered under that path.
        """


def wrap(
    pipeline: Pipeline | Step | str,
    *,
    verifier: VerifierLike | str | None = None,
    store: CheckpointStore | str | Path | None = None,
    max_retries: int = _UNSET,
    failure_threshold: int | None = None,
    cooldown_seconds: float = _UNSET,
    rollback_on_failure: bool = _UNSET,
    on_event: Callable[[Event], Awaitable[None] | None] | None = None,
    config: AgentRaftConfig | None = None,
    durability: str | None = None,
    archive: str | Path | None = None,
    on_breaker_open: OnBreakerOpen = "park",
    outage_timeout_s: float = 900.0,
    budget: Budget | None = None,
    prices: Mapping[str, Price] | None = None,
    rate_limits: Mapping[str, RateLimit] | None = None,
    require_model: bool = False,
    keep_rejected: bool = False,
    on_undecided: OnUndecided | None = None,
    encryption_key: bytes | str | None = None,
    limits: Limits | None = None,
    notify: str | Sequence[str] | None = None,
    cluster: ClusterPort | None = None,
) -> Coordinator:
    """Return a coordinator that runs a pipeline and verifies every output before it is committed.

    Run one task with the coordinator's `run_sync` or `run`, and a table of tasks with its `batch`.

    Most programs pass only the pipeline and a `store`. Without a store, runs are kept in memory and
    end with the process. With one, they continue after a crash. Add a `budget` to limit their cost.

    `store`, `durability`, `archive`, `encryption_key`, `notify` and `cluster` select the
    deployment. They usually differ between a laptop and production, so you can omit them and
    configure the project instead, as the reference page "Settings" describes. The other arguments
    are the pipeline's policy, which has the same effect in one process and on a cluster.

    Examples:
        The embedded store keeps each run on disk. If you start this program again, it returns the
        stored result without calling the model.

        >>> from agentraft_ray import Step, Task, llm, wrap
        >>> step = Step("translate", llm("Translate to English: {text}", model="openai:gpt-6-luna"))
        >>> task = Task("Translate the mail", {"text": "Wo ist mein Paket?"}, id="mail-17")
        >>> with wrap(step, store="embedded") as coordinator:
        ...     result = coordinator.run_sync(task)
        >>> result.status, result.output
        ('succeeded', 'Where is my parcel?')

    Args:
        pipeline: A `Pipeline` or a `Step`, or its import path ``"package.module:attribute"``.
        verifier: The verifier for the outputs of all steps, or its import path. It may be a
            function or a list, and applies in addition to each step's own verifier. The default
            applies rules, and then the judge that the environment selects, if any. Credentials
            alone select a judge only if no step names a model.
        store: A store object, "memory", "embedded" (a local server), a `Path` for that server's
            data, or the URL of a Redis or Valkey server. Defaults to the configured store. Without
            one, runs stay in memory until the first named batch, which moves the coordinator to
            the embedded store. In memory, a run with your own id starts an effect only if you have
            written "memory".
        max_retries: The number of retries for each step. Defaults to 2. `Step(max_retries=)`
            overrides it. Child runs do not inherit it.
        failure_threshold: The number of consecutive rejections that opens a step's circuit breaker,
            which stops a broken step from spending money on every run. The rejections must come
            from at least three runs. By default, the breaker opens when nearly all of 60
            consecutive runs fail to pass the step.
        cooldown_seconds: How long a step's breaker stays open. Defaults to 30.
        rollback_on_failure: Whether a run goes back to the earlier step that a verdict blames, and
            to the last checkpoint before a retry.
        on_event: A sync or async function that receives every `Event`.
        config: An `AgentRaftConfig`. Keyword arguments override its fields.
        durability: The guarantee that the store must give for each write: "fsync",
            "replicated(n)", "memory" or "trust-server". Defaults to "fsync" for a durable store.
        archive: The directory or `s3://` URL to which finished runs are moved, or "off". Defaults
            to `AGENTRAFT_ARCHIVE`. If that is not set and the extra `archive` is installed, an
            embedded store uses the folder `archive` in its data directory.
        on_breaker_open: Whether a run waits for an open breaker to close ("park") or fails
            ("fail").
        outage_timeout_s: How long to keep retrying when a service used by a step or verifier is
            unavailable, in seconds. The run then waits for `resume`. A service that has never
            responded is retried for at most a minute, because its address may be wrong.
        budget: The limits on one run's attempts, tokens, cost and time, across crashes and resumes.
        prices: Prices by model name or ``provider:model``, for gateways, self-hosted models and
            negotiated rates. They override the list prices everywhere, including in verifiers and
            child runs. A name also matches its dated versions. Prices are not part of the
            pipeline's fingerprint, so you can change them while runs are open.
        rate_limits: Limits that all runs of this process or cluster share. To limit the model calls
            of agents and verifiers, use a provider, a model, ``provider:model`` or a host as the
            key. To limit another call, pass any key as ``ctx.call(rate_limit=key)``.
        require_model: Whether to raise an error instead of a warning if only rules would verify a
            HIGH step.
        keep_rejected: Whether to store rejected outputs for as long as their run.
            `StepContext.rejection` and ``agentraft verifier train`` need them. By default, the log
            has only their digests. This does not keep them secret, because the recorded replies of
            models are always stored, and often equal those outputs.
        on_undecided: What happens when the verifiers abstain, or a step repeats a rejected output.
            "ask", the default, waits for a human, and "fail" fails the run. In both cases, the run
            resumes if a human approves the output later.
        encryption_key: A key of 32 bytes, raw or in base64, with which records and blobs are
            encrypted (AES-GCM). Defaults to the key of the store object, and else to
            `AGENTRAFT_ENCRYPTION_KEY`. A store's first writer decides whether it is encrypted.
        limits: The `Limits` on sizes, counts and retention. If `wrap` opens the store, the
            project's settings replace the defaults of `retention_s`, `archive_retention_s`,
            `idempotency_ttl_s` and `backup_window_s`.
        notify: Apprise URLs to notify when runs wait and when batches pause or end. Defaults to
            `AGENTRAFT_NOTIFY`. Requires the extra `notify`.
        cluster: An `agentraft_ray.cluster.Cluster` to run on instead of this process. A cluster has
            its own store and key.

    Returns:
        The coordinator. It connects to its store on first use.

    Raises:
        InvalidConfig: A setting is invalid, or cannot take effect in this deployment.
        VerifierUnavailable: The provider that the environment selects is not installed.
    """
    pipeline = pipeline if isinstance(pipeline, str) else as_pipeline(pipeline)
    found = as_pipeline(import_object(pipeline)) if isinstance(pipeline, str) else pipeline
    loaded_verifier = import_object(verifier) if isinstance(verifier, str) else verifier
    _check_types(found, on_event, config)
    given = config or AgentRaftConfig()
    declared = given.verifier if loaded_verifier is None else loaded_verifier
    chosen = None if declared is None else as_verifier(declared)
    store = given.store if store is None else store
    limits = given.limits if limits is None else limits
    if not isinstance(limits, Limits):
        raise InvalidConfig(
            f"limits must be a Limits object, got {type(limits).__name__}. Use limits=Limits(...)."
        )
    settings = RunSettings(
        retry=given.retry
        if max_retries is _UNSET
        else replace(given.retry, max_retries=max_retries),
        failure_threshold=failure_threshold,
        cooldown_seconds=30.0 if cooldown_seconds is _UNSET else cooldown_seconds,
        rollback_on_failure=given.rollback_on_failure
        if rollback_on_failure is _UNSET
        else rollback_on_failure,
        on_breaker_open=on_breaker_open,
        outage_timeout_s=outage_timeout_s,
        budget=budget,
        require_model=require_model,
        limits=policy_of(limits),
        keep_rejected=keep_rejected,
        on_undecided=on_undecided,
        prices=checked_prices(prices),
        rate_limits=checked_rate_limits(rate_limits),
    )
    hook = on_event or given.on_event
    if cluster is not None:
        _reject_cluster_settings(
            store=store,
            durability=durability,
            archive=archive,
            encryption_key=encryption_key,
            notify=notify,
            breaker=given.breaker,
        )
        _reject_deployment_limits(limits)
        return cluster.coordinator(
            pipeline, given.verifier if verifier is None else verifier, settings, hook
        )
    plain = _plain_breaker(given.breaker, failure_threshold, cooldown_seconds)
    compiled = compile_pipeline(
        found,
        _verifier_or_default(chosen, found),
        settings,
        plain,
    )
    warn_about_missing(compiled.own_verifiers)
    if isinstance(store, RunStore):
        limits = _limits_with_store(limits, store)
    given_cipher = None if encryption_key is None else EncryptingCipher(encryption_key)
    deployment = _deployment(store, limits, durability=durability, archive=archive, notify=notify)
    notifications = notifications_of(deployment).validate()
    run_store, mirror = _open_store(store, deployment, given_cipher, durability, archive)
    owns_store = not isinstance(store, RunStore)
    lease_ttl_s = deployment.lease_ttl_s if owns_store else limits.lease_ttl_s
    cipher = run_store.use_cipher(given_cipher)
    if mirror is not None and not isinstance(cipher, NoCipher):
        raise InvalidConfig(
            f"The custom checkpoint store {type(store).__name__} would receive plain outputs. Use "
            "a built-in store, or unset encryption_key and AGENTRAFT_ENCRYPTION_KEY."
        )

    def host(
        reference: Pipeline | str, compiled: CompiledPipeline, store: RunStore, *, owns_store: bool
    ) -> Coordinator:
        recorder = None
        # A definition cannot hold a breaker object.
        if not isinstance(store, InMemoryCheckpointStore) and plain is None:
            recorder = DefinitionRecorder(
                reference, given.verifier if verifier is None else verifier, settings, compiled.plan
            )
        return create_coordinator(
            compiled,
            store,
            store.use_cipher(given_cipher),
            hook,
            mirror=mirror,
            owns_store=owns_store,
            lease_ttl_s=lease_ttl_s,
            recorder=recorder,
            rewrap=partial(rewrap, store),
            notify=notifications,
        )

    def rewrap(store: RunStore, other: Pipeline | Step | str, verifier: str = "") -> Coordinator:
        other = other if isinstance(other, str) else as_pipeline(other)
        found = as_pipeline(import_object(other)) if isinstance(other, str) else other
        _check_types(found, None, None)
        named = as_verifier(import_object(verifier)) if verifier else chosen
        general = default_verifier(found) if named is None else named
        compiled = compile_pipeline(found, general, settings, plain)
        return host(other, compiled, store, owns_store=False)

    def open_embedded() -> Coordinator:
        embedded, _ = _open_store("embedded", deployment, given_cipher, durability, archive)
        return host(pipeline, compiled, embedded, owns_store=True)

    coordinator = host(pipeline, compiled, run_store, owns_store=owns_store)
    if owns_store and isinstance(run_store, DefaultStore):
        return DefaultCoordinator(coordinator, open_embedded)
    return coordinator


def create_coordinator(
    compiled: CompiledPipeline,
    store: RunStore,
    cipher: Cipher,
    on_event: EventHook | None = None,
    *,
    mirror: Mirror | None = None,
    owns_store: bool = False,
    lease_ttl_s: float = Limits.lease_ttl_s,
    recorder: DefinitionRecorder | None = None,
    rewrap: Rewrap | None = None,
    notify: NotifySettings | None = None,
    parent: LocalBreakers | None = None,
) -> Coordinator:
    """Return an in-process coordinator for a compiled pipeline.

    If `owns_store` is true, closing the coordinator also closes the store. `parent` holds the
    breakers of the pipeline that runs this one as a child.

    Raises:
        InvalidConfig: A step requests resources or a process of its own.
    """
    client = Client(store, cipher, lease_ttl_s=lease_ttl_s)
    make_pipeline = pipeline_factory(compiled, client, on_event, parent)
    connection = LocalConnection(
        compiled,
        client,
        make_pipeline,
        mirror=mirror,
        owns_store=owns_store,
        recorder=recorder,
        notify=notify,
    )
    return Coordinator(compiled, client, connection, on_event, rewrap)


def _pass_step_event(hook: EventHook, event: Event) -> Awaitable[None] | None:
    """Call a hook with an event of a checked node, which counts as a step and not as a run."""
    return hook(event) if event.step_name else None


def pipeline_factory(
    compiled: CompiledPipeline,
    client: Client,
    on_event: EventHook | None,
    parent: LocalBreakers | None = None,
) -> Callable[[], LocalPipeline]:
    """Return a function that prepares a pipeline for execution on the running event loop.

    All pipelines that the function returns share the same breakers.

    Raises:
        InvalidConfig: A step requests resources or a process of its own.
    """
    _check_placement(compiled.pipeline)
    store = client.store
    cipher = client.logs.cipher
    breakers = LocalBreakers(compiled.policy, compiled.plain, parent=parent)

    def child(pipeline: Pipeline) -> Coordinator:
        """Return a coordinator for a child pipeline.

        The child has its own threads, because the waiting parent step occupies a thread.
        """
        inner = compiled.compile_child(pipeline)
        hook = on_event
        if on_event is not None and pipeline.block[0]._is_node:
            hook = partial(_pass_step_event, on_event)
        return create_coordinator(
            inner, store, cipher, hook, lease_ttl_s=client.lease_ttl_s, parent=breakers
        )

    def make_pipeline() -> LocalPipeline:
        guard_process(ProcessGuard())
        runner = StepRunner(
            StepThreads(compiled.limits.max_step_threads), compiled.limits.max_payload_bytes
        )
        return LocalPipeline(
            compiled, breakers, runner, ChildRuns(child, compiled.pipeline, fork_child)
        )

    return make_pipeline


def _verifier_or_default(verifier: Verifier | None, pipeline: Pipeline) -> Verifier:
    """Return the given verifier, or the default verifier if none is given.

    Missing requirements of a given verifier only cause a warning, because the caller may still
    provide them before the first run.
    """
    if verifier is None:
        found = default_verifier(pipeline)
        for line in found.missing():  # Only a provider that was selected explicitly can be missing.
            raise VerifierUnavailable(line)
        return found
    warn_about_missing([verifier])
    return verifier


def warn_about_missing(verifiers: Iterable[Verifier]) -> None:
    """Log each package or credential that the verifiers lack in this process."""
    for line in dict.fromkeys(line for verifier in verifiers for line in verifier.missing()):
        _log.warning("%s", line)


def default_verifier(pipeline: Pipeline) -> Verifier:
    """Return the default verifier: rules, then the model that the environment configures."""
    from agentraft_ray._providers.selection import is_judge_named  # noqa: PLC0415 - slow import
    from agentraft_ray.verifier.llm._verifier import detect_for_pipeline  # noqa: PLC0415

    is_named = is_judge_named(os.environ)
    if not is_named and not any(map(ImplicitVerifier.judges, pipeline.block)):
        return ImplicitVerifier()
    step_with_model = find_step_with_model(pipeline)
    judge = detect_for_pipeline(os.environ, step_with_model, is_implicit=not is_named)
    return TieredVerifier(l2=judge) if is_named else ImplicitVerifier(l2=judge)


def _reject_cluster_settings(**given: object) -> None:
    """Raise InvalidConfig if a cluster-wide setting is given for a single pipeline."""
    wrong = [name for name, value in given.items() if value is not None]
    if wrong:
        raise InvalidConfig(
            f"{', '.join(wrong)} must be left unset with cluster=, because a cluster has its own "
            "store, key and breakers. Configure the store, key and notify in Cluster.launch(...), "
            "and breakers with failure_threshold= and cooldown_seconds=."
        )


def _reject_deployment_limits(limits: Limits) -> None:
    for name, value in changed_limits(limits).items():
        if name in DEPLOYMENT_LIMITS:
            raise InvalidConfig(
                f"Limits.{name} must be left unset with cluster=, got {value!r}. All pipelines of "
                f"a cluster share its store: use Cluster.launch({name}=...)."
            )


def _limits_with_store(limits: Limits, store: RunStore) -> Limits:
    """Return the effective limits for a store object that the caller created.

    `lease_ttl_s` may be set either in `limits` or in the store.

    Raises:
        InvalidConfig: A store limit is set only in `limits`, or a policy limit only in the store.
    """
    store_limits: Limits = getattr(store, "limits", Limits())
    for name, value in changed_limits(limits).items():
        if (
            name in DEPLOYMENT_LIMITS
            and name != "lease_ttl_s"
            and value != getattr(store_limits, name)
        ):
            raise InvalidConfig(
                f"Limits.{name} must match the store object ({getattr(store_limits, name)!r}), got "
                f"{value!r}. Pass the limits to the store's constructor."
            )
    for name, value in changed_limits(store_limits).items():
        if name not in DEPLOYMENT_LIMITS and value != getattr(limits, name):
            raise InvalidConfig(
                f"Limits.{name} must be passed to wrap(limits=). It is set to {value!r} only on "
                "the store object, which ignores this limit."
            )
    return (
        limits
        if "lease_ttl_s" in changed_limits(limits)
        else replace(limits, lease_ttl_s=store_limits.lease_ttl_s)
    )


def _check_types(pipeline: object, on_event: object, config: object) -> None:
    if not isinstance(pipeline, Pipeline):
        raise InvalidConfig(
            f"wrap() expects a Pipeline or a Step, got {type(pipeline).__name__}. Use "
            "wrap(Pipeline([...])) or wrap(Step(name, function))."
        )
    if config is not None and not isinstance(config, AgentRaftConfig):
        raise InvalidConfig(f"config must be an AgentRaftConfig, got {type(config).__name__}.")
    if on_event is not None and not callable(on_event):
        raise InvalidConfig(
            f"on_event must be a function that takes an Event, got {type(on_event).__name__}."
        )


def _plain_breaker(
    given: CircuitBreaker | None, failure_threshold: int | None, cooldown_seconds: float
) -> CircuitBreaker | None:
    """Return the config's breaker, or a copy if keyword arguments override its settings."""
    if given is None or (failure_threshold is None and cooldown_seconds is _UNSET):
        return given
    return CircuitBreaker(
        failure_threshold=given.failure_threshold
        if failure_threshold is None
        else failure_threshold,
        cooldown_seconds=given.cooldown_seconds if cooldown_seconds is _UNSET else cooldown_seconds,
    )


def _check_placement(pipeline: Pipeline) -> None:
    isolated = [step.name for step in pipeline.block if step.isolate is not None]
    if isolated:
        raise InvalidConfig(
            f"Step {isolated[0]!r} sets isolate=, which requires a cluster. Pass cluster= to "
            "wrap(), or remove isolate=."
        )
    placed = [step.name for step in pipeline.block if ray_options_of(step)]
    if placed:
        raise InvalidConfig(
            f"Step {placed[0]!r} sets num_cpus, num_gpus, resources or ray_options, which require "
            "a cluster. Pass cluster= to wrap(), or remove these arguments."
        )


def _deployment(
    store: CheckpointStore | str | Path | None, limits: Limits, **given: object
) -> ClusterSettings:
    """Return the configured settings, overridden by the arguments of `wrap`."""
    from agentraft_ray._settings import create_settings, store_arguments  # noqa: PLC0415 - slow import

    given |= {
        name: value for name, value in changed_limits(limits).items() if name in DEPLOYMENT_LIMITS
    }
    arguments = {name: value for name, value in given.items() if value is not None}
    if not isinstance(store, RunStore | CheckpointStore):
        arguments |= store_arguments(store)
    return create_settings(**arguments)


def _open_store(
    store: CheckpointStore | str | Path | None,
    deployment: ClusterSettings,
    cipher: Cipher | None,
    durability: str | None,
    archive: str | Path | None,
) -> tuple[RunStore, Mirror | None]:
    from agentraft_ray._settings import create_settings, create_store, limits_of  # noqa: PLC0415 - slow import

    if store is None and create_settings().names_a_store:
        store = deployment.store
    if isinstance(store, str | Path) and store != "memory":
        return create_store(deployment, cipher), None
    if archive not in {None, "off"}:
        raise InvalidConfig(
            "archive requires store='embedded', a directory or a URL. If you create the store "
            "yourself, pass archive= to the store's constructor instead."
        )
    if isinstance(store, RunStore):
        if durability is not None and durability != store.durability:
            raise InvalidConfig(
                f"durability must match the store object ({store.durability!r}), got "
                f"{durability!r}. Pass it to the store's constructor."
            )
        return store, None
    mirror = Mirror(store) if isinstance(store, CheckpointStore) else None
    if durability not in {None, "memory"}:
        raise InvalidConfig(
            f"durability={durability!r} requires a durable store. Pass store='embedded' or a "
            "server's URL."
            if mirror is None
            else "durability must be 'memory' with the custom checkpoint store "
            f"{type(store).__name__}, got {durability!r}. A custom store only mirrors an "
            "in-memory log. For a durable log, pass store='embedded' or a server's URL."
        )
    is_chosen = store is not None or "durability" in deployment.model_fields_set
    store_class = InMemoryCheckpointStore if is_chosen else DefaultStore
    return store_class(limits=limits_of(deployment)), mirror
