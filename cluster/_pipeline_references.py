"""Pipelines by import path: loaded into this process, and recorded in the store so that others can
resume their runs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline, RunSettings
from agentraft_ray._runtime.definitions import Definition, definition_in, document_name
from agentraft_ray._runtime.rate_limits import checked_rate_limits
from agentraft_ray._runtime.run_log import RunLogs, changed_between
from agentraft_ray.actors.definitions import definition_of, load_compiled
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.checkpoint.encryption import Cipher
from agentraft_ray.errors import FingerprintMismatch, InvalidConfig
from agentraft_ray.limits import Budget
from agentraft_ray.taxonomy import Cost
from agentraft_ray.verifier._prices import checked_prices

__all__ = [
    "PipelineReference",
    "budget_of",
    "keep",
    "load_reference",
    "reference_of_run",
    "with_settings",
]

_BUDGET = ("attempts", "tokens", "usd", "seconds", "reserve_tokens", "reserve_usd")


@dataclass(frozen=True, slots=True)
class PipelineReference:
    """A pipeline that can be run here: by which path it was named, and all that hosting its runs
    needs.
    """

    path: str
    verifier: str
    definition: bytes
    compiled: CompiledPipeline

    @property
    def fingerprint(self) -> bytes:
        """Of its plan."""
        return self.compiled.plan.fingerprint


def load_reference(
    path: str, verifier: str = "", settings: RunSettings | None = None
) -> PipelineReference:
    """Import a pipeline (and a verifier) by its path. Raises InvalidConfig, InvalidPipeline,
    VerifierUnavailable.
    """
    return _loaded(encode(definition_of(path, verifier or None, settings or RunSettings())))


async def keep(store: RunStore, known: PipelineReference) -> None:
    """Record the import path of a pipeline in the store, so that any process with its module can
    resume its runs.
    """
    name = document_name(known.fingerprint)
    if await store.document(name) != known.definition:
        await store.put_document(name, known.definition)


async def reference_of_run(
    store: RunStore, cipher: Cipher, run_id: str, others: Iterable[PipelineReference] = ()
) -> PipelineReference:
    """The pipeline that a run was admitted with, as the store knows it; else, or if that cannot be
    imported here, the one of `others` that it is.

    Raises RunNotFound, and FingerprintMismatch where the store does not know it, or it has changed.
    """
    logs = RunLogs(store, cipher)
    admitted = await logs.admitted_plan(run_id)
    data = await definition_in(store, admitted)
    try:
        found = _recorded(run_id, data)
    except (FingerprintMismatch, InvalidConfig):
        for other in others:
            if other.fingerprint == admitted.fingerprint:
                await keep(store, other)
                return other
        raise
    # Else its log answers.
    if found.fingerprint != admitted.fingerprint and (await logs.meta(run_id)).status != "finished":
        raise FingerprintMismatch(
            f"run {run_id}: {found.path!r} has changed since the run was admitted: "
            f"{changed_between(admitted, found.compiled.plan)}; restore it, or fork the run",
            run_id=run_id,
        )
    return found


def budget_of(limits: Mapping[str, Any]) -> Budget | None:
    """A budget by its limits' names; None for none. Raises InvalidConfig for a name or number that
    cannot be.
    """
    unknown = sorted(set(limits) - set(_BUDGET))
    if unknown:
        raise InvalidConfig(
            f"a budget has no limit {unknown[0]!r}; there are: {', '.join(_BUDGET)}"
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
        raise InvalidConfig(f"a budget is made of numbers: {error}") from None
    return Budget(**whole, **other, reserve=reserve)  # type: ignore[arg-type]


def with_settings(base: RunSettings, given: Mapping[str, Any]) -> RunSettings:
    """Return `base` with the settings that a file or command gives, by the names of `wrap`. Raises
    InvalidConfig.
    """
    changes = dict(given)
    if "max_retries" in changes:
        changes["retry"] = replace(base.retry, max_retries=changes.pop("max_retries"))
    for name, convert in (
        ("budget", budget_of),
        ("prices", checked_prices),
        ("rate_limits", checked_rate_limits),
    ):
        if name in changes:
            changes[name] = convert(changes[name])
    return replace(base, **changes)


def _recorded(run_id: str, definition: bytes | None) -> PipelineReference:
    if definition is None:
        raise FingerprintMismatch(
            f"run {run_id}: neither the store nor [serve.pipelines] in agentraft.toml says where "
            "its pipeline is; name it: --pipeline package.module:attribute",
            run_id=run_id,
        )
    return _loaded(definition)


def _loaded(definition: bytes) -> PipelineReference:
    decoded: Definition = decode(definition, Definition)
    return PipelineReference(
        decoded.pipeline, decoded.verifier, definition, load_compiled(definition)
    )
