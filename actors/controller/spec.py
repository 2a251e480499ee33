"""The description of a deployment, from which the arguments of all its actors follow."""

import dataclasses
from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from agentraft_ray.actors.breaker.messages import BreakerSettings
from agentraft_ray.actors.control import TelemetrySettings
from agentraft_ray.actors.controller.pools import PoolSpec
from agentraft_ray.actors.controller.reconciler import Supervision
from agentraft_ray.actors.coordinator import CoordinatorSettings
from agentraft_ray.actors.fleet.table import FleetSettings
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import encode
from agentraft_ray.actors.verifier import VerifierSettings
from agentraft_ray.actors.wiring import cluster_store
from agentraft_ray.actors.worker import WorkerSettings
from agentraft_ray.checkpoint.redis._url import redact

MAX_POOL_SIZE = 256
"""The default limit of a pool whose actors reserve resources, and are thus limited by Ray too."""

# An import path, so that workers load this package only when a step starts a child run.
_WRAP = "agentraft_ray.cluster._child_runs:wrap_on"
_ISOLATED_GRACE_S = 2.0
_STORE = "AGENTRAFT_STORE"
_KEY = "AGENTRAFT_ENCRYPTION_KEY"
_NOTIFY = "AGENTRAFT_NOTIFY"


class DeploymentSpec(msgspec.Struct, frozen=True):
    """The settings of a deployment, which never change while it runs.

    Attributes:
        shared: The settings that all coordinators share.
        pools: The pools that exist from the start, by role.
        group_sizes: The settings `group_workers` and `max_group_workers`.
        job: The id of the Ray job that launched the deployment.
        runtime_env: A digest of each field of that job's runtime environment.
        node_secrets: The secrets that the controller must read from its environment.
        resources: The Ray resources that every actor requests in addition to its own.
    """

    shared: CoordinatorSettings
    pools: dict[str, PoolSpec]
    group_sizes: tuple[int, int | None]
    supervision: Supervision
    telemetry: TelemetrySettings
    isolated_keys: tuple[str, ...]
    fleet: FleetSettings
    is_named: bool
    job: str
    runtime_env: dict[str, str]
    node_secrets: tuple[str, ...] = ()
    resources: dict[str, float] = {}

    @property
    def secrets(self) -> dict[str, str]:
        """The values that Ray must not store, by the name of their environment variable."""
        store = self.shared.store
        has_password = store.kind == "server" and redact(store.location) != store.location
        found = {
            _STORE: store.location if has_password else "",
            _KEY: self.shared.encryption_key,
            _NOTIFY: self.shared.notify.urls,
        }
        return {name: value for name, value in found.items() if value}

    def with_secrets(self, values: Mapping[str, str]) -> DeploymentSpec:
        """Return a copy with other values for `secrets`."""
        shared = self.shared
        texts = {name.removeprefix("AGENTRAFT_").lower(): value for name, value in values.items()}
        shared = replace(
            shared,
            store=replace(shared.store, location=values.get(_STORE, shared.store.location)),
            encryption_key=values.get(_KEY, shared.encryption_key),
            notify=dataclasses.replace(shared.notify, urls=values.get(_NOTIFY, shared.notify.urls)),
            launched_with=shared.launched_with | texts,
        )
        return replace(self, shared=shared, node_secrets=tuple(values))

    def group_pool(self, group: str, options: dict[str, Any] | None) -> PoolSpec:
        """Return the pool of a worker group whose steps have these Ray options."""
        default = self.pools["worker"]
        least, most = self.group_sizes
        if not names.is_exclusive(group):
            options = options and (default.options or {}) | options
            return replace(default, min_size=least, max_size=most or MAX_POOL_SIZE, options=options)
        most = most or (MAX_POOL_SIZE if names.reserves(group) else max(1, least))
        return replace(default, min_size=least, max_size=most, scaling="queue", options=options)

    def observing(self, name: str) -> bytes:
        """Return the encoded telemetry settings of an actor."""
        return encode(replace(self.telemetry, role=name.split("/")[1], name=name))

    def arguments(self, name: str) -> tuple[object, ...]:
        """Return the constructor arguments of an actor."""
        shared = self.shared
        deployment, role, *rest = name.split("/")
        store = encode(shared.store)
        key = shared.encryption_key.encode() or None
        breaker = names.breaker(deployment)
        controller = names.controller(deployment) if self.is_named else ""
        settings: msgspec.Struct
        match role:
            case "store":
                settings = shared.store
            case "breaker":
                documents = partial(cluster_store, shared.store, deployment, shared.encryption_key)
                return encode(BreakerSettings(f"breakers:{deployment}")), documents
            case "coordinator":
                settings = replace(shared, index=int(rest[0]))
            case "verifier":
                settings = VerifierSettings(
                    store,
                    encryption_key=key,
                    breaker=breaker,
                    fleet=self.fleet,
                    controller=controller,
                )
            case _ if names.is_isolated(rest[0]):
                settings = WorkerSettings(
                    slots=1,
                    ends_after_s=_ISOLATED_GRACE_S,
                    asks=True,
                    keeps=self.isolated_keys,
                    fleet=self.fleet,
                    breaker=breaker,
                    controller=controller,
                )
            case _:
                slots = 1 if names.is_exclusive(rest[0]) else None
                settings = WorkerSettings(
                    store,
                    slots,
                    key,
                    wrap=_WRAP,
                    breaker=breaker,
                    controller=controller,
                    fleet=self.fleet,
                )
        return (encode(settings),)
