"""`wrap`: from a pipeline and settings to a coordinator. The only place that reads environment variables and puts the parts together."""

from __future__ import annotations

import logging
import os
import warnings
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

from agentraft_ray.breaker import CircuitBreaker
from agentraft_ray.checkpoint.base import CheckpointStore, RunStore
from agentraft_ray.checkpoint.encryption import Cipher, EncryptingCipher, NoCipher
from agentraft_ray.checkpoint.logged import LoggedCheckpointStore
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.client.client import Client
from agentraft_ray.client.coordinator import Coordinator
from agentraft_ray.client.local import LocalConnection
from agentraft_ray.config import AgentRaftConfig
from agentraft_ray.errors import InvalidConfig, VerifierUnavailable
from agentraft_ray.events import Event
from agentraft_ray.limits import Budget, FreshCalibration, Limits, OnBreakerOpen, OnUndecided, Price
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.providers.connections import guard_process
from agentraft_ray.runtime.child_runs import ChildRuns
from agentraft_ray.runtime.compiled_pipeline import ROLLBACK_DEPTH, CompiledPipeline, RunSettings, compile_pipeline
from agentraft_ray.runtime.definitions import DefinitionRecorder
from agentraft_ray.runtime.executor import LocalPipeline
from agentraft_ray.runtime.import_paths import import_object
from agentraft_ray.runtime.local_breakers import LocalBreakers
from agentraft_ray.runtime.observers import EventHook, Mirror
from agentraft_ray.runtime.provider_guard import ProcessGuard
from agentraft_ray.runtime.step_runner import StepRunner
from agentraft_ray.runtime.step_threads import StepThreads
from agentraft_ray.trace import Redact
from agentraft_ray.verifier.base import Verifier
from agentraft_ray.verifier.prices import checked_prices
from agentraft_ray.verifier.rules import RulesVerifier
from agentraft_ray.verifier.tiered import TieredVerifier

__all__ = ["ClusterPort", "coordinator_of", "default_verifier", "pipeline_factory", "wrap"]

_log = logging.getLogger("agentraft_ray")
_warned: set[str] = set()


class _Unset:
    """A keyword that was not given, so that one given together with `config` can be told apart."""

    def __repr__(self) -> str:
        return "default"


_UNSET: Any = _Unset()


class ClusterPort(Protocol):
    """What `wrap(cluster=)` needs of a cluster."""

    def coordinator(
        self, pipeline: Pipeline | str, verifier: Verifier | str | None, settings: RunSettings, on_event: EventHook | None
    ) -> Coordinator:
        """A coordinator whose runs execute there; pipelines named by import path keep that name."""


def wrap(
    pipeline: Pipeline | str,
    *,
    verifier: Verifier | str | None = None,
    store: CheckpointStore | str | Path | None = None,
    max_retries: int = _UNSET,
    failure_threshold: int = _UNSET,
    cooldown_seconds: float = _UNSET,
    rollback_on_failure: bool = _UNSET,
    on_event: Callable[[Event], Awaitable[None] | None] | None = None,
    config: AgentRaftConfig | None = None,
    durability: str | None = None,
    on_breaker_open: OnBreakerOpen = "park",
    outage_timeout_s: float = 900.0,
    budget: Budget | None = None,
    prices: Mapping[str, Price] | None = None,
    require_model: bool = False,
    require_calibration: FreshCalibration | None = None,
    max_rollback_depth: int = ROLLBACK_DEPTH,
    rollback_on_exhaustion: bool = False,
    keep_rejected: bool = False,
    on_undecided: OnUndecided | None = None,
    encryption_key: bytes | str | None = None,
    redact: Redact | str | None = None,
    limits: Limits | None = None,
    cluster: ClusterPort | None = None,
) -> Coordinator:
    """Put the reliability layer under a pipeline.

    Args:
        pipeline: a Pipeline, or the import path of one, ``"package.module:attribute"``.
        verifier: judges every output; may be an import path as well. Default: rules, then the LLM found in the environment,
            else rules only.
        store: a store, "memory", "embedded" (a real server of our own, in `.agentraft`), or a server's URL. Default: `REDIS_URL`
            if it is set, else memory.
        max_retries: retries per step (default 2, advised at most 3); `Step(max_retries=)` wins.
        failure_threshold: rejections in a row, from at least 3 runs, that open a step's breaker (default 5).
        cooldown_seconds: how long it stays open (default 30).
        rollback_on_failure: go back to a checkpoint before a retry, through several steps where a verdict blames an earlier one.
        on_event: called with every `Event`; may be async.
        config: all of that in one value; a keyword given as well wins over its field.
        durability: "fsync" (default of durable stores), "replicated(n)", "memory" or "trust-server".
        on_breaker_open: what a run does at a breaker that rejected outputs have opened: "park" until it closes (default), or "fail".
        outage_timeout_s: how long a run waits by itself for a service that is away, of a step or of a judge. After that it is parked, and
            `resume` tries it again. One that has never answered is waited for at most a minute: its address may be wrong.
        budget: limits of one run over all its attempts, crashes and resumes.
        prices: prices by model name or ``provider:model``, for gateways, self-hosted models and negotiated rates. They override list
            prices for agents, verifiers and child runs. A name also matches its dated versions. Changing prices does not change the
            pipeline's fingerprint.
        require_model: refuse (InvalidConfig) to judge HIGH steps by rules alone, instead of warning once.
        require_calibration: refuse to judge HIGH steps by models without a calibration like this: InvalidConfig here, and no verdict
            (the run waits) where one becomes too old during a run.
        max_rollback_depth: how many steps back a verdict may send the run; 0 = never.
        rollback_on_exhaustion: let a step out of retries go back to the step before it, if that is rejected when it is judged again.
        keep_rejected: keep rejected outputs beside the log, as long as the run itself, so that a verifier can learn from them
            (``agentraft verifier logs``). Without it the log has their digest alone.
        on_undecided: what becomes of an output that verifiers cannot settle, because they abstain, or because the step insists on what they
            reject: "ask" a person (default), or "fail" at once; approving it later resumes the run.
        encryption_key: 32 bytes (or base64); records and blobs are then encrypted with AES-GCM.
        redact: A function `(name, arguments) -> arguments`, or its import path, that masks the arguments of a call before they are
            recorded. The call itself receives the real arguments. If the function raises, all arguments of that call are masked.
        limits: every bound that can be changed; without them and `config`, AGENTRAFT_RETENTION_S says for how many seconds finished
            runs stay in the store (7 days).
        cluster: run there (an `agentraft_ray.cluster.Cluster`) instead of in this process; it has its own store and key.

    Raises:
        InvalidConfig: settings that cannot be, or contradict each other. VerifierUnavailable: a forced provider is missing.

    >>> from agentraft_ray import Pipeline, Step, Task
    >>> coordinator = wrap(Pipeline([Step("greet", lambda ctx: f"Hello, {ctx.task.goal}.")]), store="memory")
    >>> coordinator.run_sync(Task("world")).output
    'Hello, world.'
    """
    found = import_object(pipeline) if isinstance(pipeline, str) else pipeline
    judge = import_object(verifier) if isinstance(verifier, str) else verifier
    _check_kinds(found, judge, on_event, config)
    given = config or AgentRaftConfig()
    settings = RunSettings(
        retry=given.retry if max_retries is _UNSET else replace(given.retry, max_retries=max_retries),
        failure_threshold=5 if failure_threshold is _UNSET else failure_threshold,
        cooldown_seconds=30.0 if cooldown_seconds is _UNSET else cooldown_seconds,
        rollback_on_failure=given.rollback_on_failure if rollback_on_failure is _UNSET else rollback_on_failure,
        on_breaker_open=on_breaker_open,
        outage_timeout_s=outage_timeout_s,
        budget=budget,
        require_model=require_model,
        require_calibration=require_calibration,
        max_rollback_depth=max_rollback_depth,
        rollback_on_exhaustion=rollback_on_exhaustion,
        limits=limits or given.limits,
        keep_rejected=keep_rejected,
        on_undecided=on_undecided,
        prices=checked_prices(prices),
        redact=redact,
    )
    hook = on_event or given.on_event
    if cluster is not None:
        _refuse_on_cluster(store=store or given.store, durability=durability, encryption_key=encryption_key, breaker=given.breaker)
        return cluster.coordinator(pipeline, given.verifier if verifier is None else verifier, settings, hook)
    plain = _plain_breaker(given.breaker, failure_threshold, cooldown_seconds)
    compiled = compile_pipeline(found, _chosen(given.verifier if judge is None else judge), settings, plain)
    _tell_missing(compiled.own_verifiers)
    cipher: Cipher = NoCipher() if encryption_key is None else EncryptingCipher(encryption_key)
    store_limits = settings.limits if limits is not None or config is not None else _with_retention(settings.limits)
    run_store, mirror = _open_store(store if store is not None else given.store, durability, store_limits)
    owns_store = not isinstance(store if store is not None else given.store, RunStore)
    recorder = None
    if not isinstance(run_store, InMemoryCheckpointStore) and plain is None:  # a definition cannot hold a breaker object
        recorder = DefinitionRecorder(pipeline, given.verifier if verifier is None else verifier, settings, compiled.plan)
    return coordinator_of(compiled, run_store, cipher, hook, mirror=mirror, owns_store=owns_store, recorder=recorder)


def coordinator_of(
    compiled: CompiledPipeline,
    store: RunStore,
    cipher: Cipher,
    on_event: EventHook | None = None,
    *,
    mirror: Mirror | None = None,
    owns_store: bool = False,
    recorder: DefinitionRecorder | None = None,
) -> Coordinator:
    """A coordinator in this process for a pipeline that was put together already; `owns_store`: it closes the store with itself.

    Raises InvalidConfig for one with steps that need processes of their own.
    """
    client = Client(store, cipher, compiled.limits)
    make_pipeline = pipeline_factory(compiled, store, cipher, on_event)
    connection = LocalConnection(compiled, client, make_pipeline, mirror=mirror, owns_store=owns_store, recorder=recorder)
    return Coordinator(compiled, client, connection, on_event)


def pipeline_factory(
    compiled: CompiledPipeline, store: RunStore, cipher: Cipher, on_event: EventHook | None
) -> Callable[[], LocalPipeline]:
    """Return a function that prepares a pipeline for execution on the running event loop. All its results share their breakers.

    Raises:
        InvalidConfig: A step needs a process of its own.
    """
    _check_placement(compiled.pipeline)
    if isinstance(store, LoggedCheckpointStore):
        store.own_cipher = cipher
    breakers = LocalBreakers(compiled.policy, compiled.plain)

    def child(pipeline: Pipeline) -> Coordinator:
        """For a pipeline that a step runs. It has its own threads: the waiting step keeps one."""
        return coordinator_of(compile_pipeline(pipeline, compiled.verifier, compiled.child_settings), store, cipher, on_event)

    def make_pipeline() -> LocalPipeline:
        guard_process(ProcessGuard())
        runner = StepRunner(StepThreads(compiled.limits.max_step_threads), compiled.limits.max_payload_bytes)
        return LocalPipeline(compiled, breakers, runner, ChildRuns(child))

    return make_pipeline


def _chosen(verifier: Verifier | None) -> Verifier:
    """The verifier to judge with. What it lacks in this process is said, and no more than that: it may be set before the first run."""
    if verifier is None:
        found = default_verifier()
        for line in found.missing():  # only of what was forced: what is merely found is installed
            raise VerifierUnavailable(line)
        return found
    _tell_missing([verifier])
    return verifier


def _tell_missing(verifiers: Iterable[Verifier]) -> None:
    for line in dict.fromkeys(line for verifier in verifiers for line in verifier.missing()):
        _log.warning("%s", line)


def default_verifier() -> Verifier:
    """The default verifier: rules, then the model that the environment names."""
    from agentraft_ray.verifier.llm import detect  # noqa: PLC0415 - providers are needed only without a chosen verifier

    return TieredVerifier(l1=RulesVerifier(), l2=detect(os.environ))


def _refuse_on_cluster(**given: object) -> None:
    """Say where a setting belongs that one pipeline on a cluster cannot have for itself."""
    wrong = [name for name, value in given.items() if value is not None]
    if wrong:
        raise InvalidConfig(
            f"{', '.join(wrong)}= and cluster= do not go together: a cluster has one store, one key and breakers of its own; "
            "set them in Cluster.launch(...), and failure_threshold= and cooldown_seconds= here"
        )


def _check_kinds(pipeline: object, verifier: object, on_event: object, config: object) -> None:
    if not isinstance(pipeline, Pipeline):
        raise InvalidConfig(f"wrap takes a Pipeline, not {type(pipeline).__name__}; write wrap(Pipeline([...]))")
    if config is not None and not isinstance(config, AgentRaftConfig):
        raise InvalidConfig(f"config must be an AgentRaftConfig, not {type(config).__name__}")
    if verifier is not None and not isinstance(verifier, Verifier):
        if isinstance(verifier, type) and issubclass(verifier, Verifier):
            raise InvalidConfig(f"verifier must be a Verifier, and {verifier.__name__} is a class of them: write {verifier.__name__}()")
        raise InvalidConfig(f"verifier must be a Verifier, not {type(verifier).__name__}; CallableVerifier makes one of a function")
    if on_event is not None and not callable(on_event):
        raise InvalidConfig(f"on_event must be a function of an event, not {type(on_event).__name__}")


def _plain_breaker(given: CircuitBreaker | None, failure_threshold: int, cooldown_seconds: float) -> CircuitBreaker | None:
    """The plain breaker of the config, or one like it where a keyword overrides a setting of it."""
    if given is None or (failure_threshold is _UNSET and cooldown_seconds is _UNSET):
        return given
    return CircuitBreaker(
        failure_threshold=given.failure_threshold if failure_threshold is _UNSET else failure_threshold,
        cooldown_seconds=given.cooldown_seconds if cooldown_seconds is _UNSET else cooldown_seconds,
    )


def _check_placement(pipeline: Pipeline) -> None:
    isolated = [step.name for step in pipeline.block if step.isolate is not None]
    if isolated:
        raise InvalidConfig(f"step {isolated[0]!r}: isolate= needs worker processes; run it on a cluster")
    placed = [step.name for step in pipeline.block if step.num_cpus or step.num_gpus or step.resources]
    if placed and "placement" not in _warned:
        _warned.add("placement")
        names = ", ".join(placed[:5])
        warnings.warn(f"num_cpus, num_gpus and resources ({names}) place steps on a cluster; in one process they say nothing", stacklevel=5)


def _with_retention(limits: Limits) -> Limits:
    """These limits with the retention that the environment names, as commands and clusters have it."""
    text = os.environ.get("AGENTRAFT_RETENTION_S")
    if not text:
        return limits
    if not text.isdecimal() or int(text) < 1:
        raise InvalidConfig(f"AGENTRAFT_RETENTION_S={text!r} is no number of seconds; finished runs stay for so long, 604800 by default")
    return replace(limits, retention_s=int(text))


def _open_store(store: CheckpointStore | str | Path | None, durability: str | None, limits: Limits) -> tuple[RunStore, Mirror | None]:
    if store is None:
        store = os.environ.get("REDIS_URL") or "memory"
    if isinstance(store, RunStore):
        if durability is not None and durability != store.durability:
            raise InvalidConfig(f"durability={durability!r} does not fit a store made with {store.durability!r}; set it there")
        return store, None
    if isinstance(store, CheckpointStore):
        if durability not in {None, "memory"}:
            raise InvalidConfig(
                f"durability={durability!r} was asked for, but {type(store).__name__} is a checkpoint store of your own: it mirrors a log "
                "that lies in memory. Pass store='embedded' or a server's URL for a durable log"
            )
        return InMemoryCheckpointStore(limits=limits), Mirror(store, limits.mirror_wait_s)
    if str(store) == "memory":
        if durability not in {None, "memory"}:
            raise InvalidConfig(f"durability={durability!r} needs a durable store: store='embedded' or a server's URL")
        return InMemoryCheckpointStore(limits=limits), None
    from agentraft_ray.checkpoint.redis import RedisCheckpointStore  # noqa: PLC0415
    from agentraft_ray.checkpoint.redis_url import redact  # noqa: PLC0415 - redis only where it is used

    wanted = durability or "fsync"
    if str(store) == "embedded":
        return RedisCheckpointStore.embedded(durability=wanted, limits=limits), None
    if "://" in str(store):
        return RedisCheckpointStore(str(store), durability=wanted, limits=limits), None
    if isinstance(store, Path):
        return RedisCheckpointStore.embedded(store, durability=wanted, limits=limits), None
    raise InvalidConfig(f"store={redact(str(store))!r} is unknown; use a store, 'memory', 'embedded', a directory (Path) or a redis:// URL")
