"""Loading pipelines by import path, and recording those paths in the store.

A recorded path lets other processes resume the pipeline's runs.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, RunSettings
from agentraft_ray._core.engine.definitions import (
    Definition,
    importable_part,
    read_definition,
    store_definition,
)
from agentraft_ray._core.engine.recovery import find_pipeline
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.state.releases import find_refusal
from agentraft_ray._providers.prices import checked_prices
from agentraft_ray._providers.process_permits import checked_rate_limits
from agentraft_ray.actors.definitions import build_definition, load_compiled
from agentraft_ray.actors.rpc.messages import encode
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.errors import FingerprintMismatch, InvalidConfig
from agentraft_ray.limits import Budget
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.taxonomy import Cost

_BUDGET = ("attempts", "tokens", "usd", "seconds", "reserve_tokens", "reserve_usd")


def load_pipeline(
    path: Pipeline | str, verifier: str = "", settings: RunSettings | None = None
) -> CompiledPipeline:
    """Import and compile a pipeline, and optionally a verifier, by import path.

    The definition of a pipeline object has no path, so it must not be passed to `keep`.

    Raises:
        InvalidConfig: A path cannot be imported.
        InvalidPipeline: The pipeline does not compile.
        VerifierUnavailable: The verifier cannot be used in this process.
    """
    if isinstance(path, Pipeline):
        return load_compiled(encode(Definition("", verifier, settings or RunSettings())), path)
    return load_compiled(
        encode(build_definition(path, verifier or None, settings or RunSettings()))
    )


async def keep(store: RunStore, known: CompiledPipeline, admitted: Plan | None = None) -> None:
    """Record a pipeline's import path, so that others can resume its runs or those of a plan."""
    await store_definition(store, (admitted or known.plan).definition_id, known.definition)


async def pipeline_of_run(
    logs: RunLogs, run_id: str, others: Iterable[CompiledPipeline] = ()
) -> CompiledPipeline:
    """Load the pipeline that a run was created with.

    The import path recorded in the store is tried first. If that fails, the matching pipeline in
    `others` is used.

    Raises:
        RunNotFound: The run does not exist.
        FingerprintMismatch: The pipeline is unknown or has changed.
    """
    admitted = await logs.admitted_plan(run_id)
    stored = await read_definition(logs.store, admitted.definition_id)
    state = await logs.fold(run_id)
    try:
        found = _load_recorded(run_id, stored)
    except FingerprintMismatch, InvalidConfig:
        if (other := find_pipeline(state, others)) is None:
            raise
        await keep(logs.store, other, admitted)
        return other
    # A finished run is read from its log, so a changed pipeline does not matter.
    if state.finished is None and (refusal := find_refusal(state, found.plan, is_requested=True)):
        raise refusal.as_error(run_id, importable_part(found).pipeline)
    return found


def build_budget(limits: Mapping[str, Any]) -> Budget | None:
    """Build a `Budget` from a mapping of limit names, or return None if it is empty.

    Raises:
        InvalidConfig: A name is unknown or a value is not a number.
    """
    unknown = sorted(set(limits) - set(_BUDGET))
    if unknown:
        raise InvalidConfig(
            f"Unknown budget limit {unknown[0]!r}. Valid limits are: {', '.join(_BUDGET)}."
        )
    if not limits:
        return None
    try:
        whole = {name: int(limits[name]) for name in ("attempts", "tokens") if name in limits}
        other = {name: float(limits[name]) for name in ("usd", "seconds") if name in limits}
        reserve = Cost.of(
            int(limits.get("reserve_tokens", 0)), float(limits.get("reserve_usd", 0.0))
        )
    except (TypeError, ValueError) as error:
        raise InvalidConfig(f"Budget limits must be numbers: {error}") from None
    return Budget(**whole, **other, reserve=reserve)  # type: ignore[arg-type]


def with_settings(base: RunSettings, given: Mapping[str, Any]) -> RunSettings:
    """Return `base` updated with settings from a file or command, named as in `wrap`.

    Raises:
        InvalidConfig: A setting is invalid.
    """
    changes = dict(given)
    if "max_retries" in changes:
        changes["retry"] = replace(base.retry, max_retries=changes.pop("max_retries"))
    for name, convert in (
        ("budget", build_budget),
        ("prices", checked_prices),
        ("rate_limits", checked_rate_limits),
    ):
        if name in changes:
            changes[name] = convert(changes[name])
    return replace(base, **changes)


def _load_recorded(run_id: str, definition: Definition | None) -> CompiledPipeline:
    if definition is None:
        raise FingerprintMismatch(
            f"The pipeline of run {run_id} is not recorded in the store or in [serve.pipelines] "
            "in agentraft.toml. Pass it with --pipeline package.module:attribute.",
            run_id=run_id,
        )
    return load_compiled(encode(definition))
