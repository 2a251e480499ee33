"""Which classes become Ray actors, and with which options: the only file that calls `ray.remote`."""

from __future__ import annotations

import functools
import inspect
import os
import pickle
import secrets
from collections.abc import Awaitable, Callable, Mapping
from functools import cache
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from agentraft_ray._runtime.event_loop import EventLoopThread
from agentraft_ray._runtime.import_paths import import_object
from agentraft_ray.actors.rpc.names import NAMESPACE
from agentraft_ray.actors.rpc.tls import CertificateAuthority

__all__ = ["create"]


def facade(actor_class: type[Any], *, has_own_loop: bool) -> type[Any]:
    """The class that Ray gets: it holds an actor, and passes on the calls of its public async
    methods.

    Ray wraps every method of its class for tracing, private ones too; an actor would pay for that
    whenever it calls itself. With `has_own_loop`, all but the control calls run on an event loop in
    another thread. The arguments come as `split` has made them.
    """

    def init(self: Any, half: bytes, other: bytes, *, observing: bytes | None = None) -> None:
        self.own_loop = EventLoopThread("agentraft work") if has_own_loop else None
        if self.own_loop is not None:
            self.own_loop.call(_lower_priority)
        authority, *args = joined(half, other)
        self.actor = actor_class(*args, observing=observing)
        self.actor.authority = authority

    public = [
        name
        for name, _ in inspect.getmembers(actor_class, inspect.iscoroutinefunction)
        if not name.startswith("_")
    ]
    methods = {
        "__init__": init,
        "__module__": actor_class.__module__,
        **{name: _forwarding(name) for name in public},
    }
    return type(actor_class.__name__, (), methods)


def _lower_priority() -> None:
    """On Linux this applies to the calling thread and to those that it starts: pings are answered
    at the old priority.
    """
    os.nice(max(0, _USERS_NICENESS - os.nice(0)))


def _forwarding(name: str) -> Callable[..., Awaitable[Any]]:
    async def call(self: Any, *args: Any) -> Any:
        work = getattr(self.actor, name)(*args)
        return await (
            work if self.own_loop is None or name in _CONTROL else self.own_loop.wait(work)
        )

    call.__name__ = name
    return ray.method(concurrency_group="control")(call) if name in _CONTROL else call


def split(args: tuple[Any, ...]) -> tuple[bytes, bytes]:
    """The arguments of an actor as half of their bytes, and a reference to the other half; either
    half alone is random.

    Ray writes the arguments of an actor to its own server, and so to a disk. Passwords and keys
    must not be there: so the actor gets one half of them, and the other half stays in the memory of
    Ray's object store, which may also spill to a disk when it is full. A restarted actor joins them
    again. Both are gone with this program, as its actors are.
    """
    here = ray.get_runtime_context()
    # The first program of each Ray has one id.
    return _split(here.get_node_id() + here.get_worker_id(), pickle.dumps(args))


@functools.lru_cache(maxsize=1_024)
def _split(program: str, plain: bytes) -> tuple[bytes, bytes]:  # noqa: ARG001 - another connection to Ray has other objects
    pad = secrets.token_bytes(len(plain))
    # Pickled by us: Ray keeps such an object until this program leaves it, and takes no copy of it
    # for a part of the arguments.
    return pad, ray.cloudpickle.dumps(ray.put(_combined(plain, pad)))


def joined(half: bytes, other: bytes) -> tuple[Any, ...]:
    """The inverse of `split`."""
    found = pickle.loads(other).future().result(_FETCH_S)  # noqa: S301 - Ray pickles arguments itself
    args: tuple[Any, ...] = pickle.loads(_combined(found, half))  # noqa: S301
    return args


def _combined(data: bytes, pad: bytes) -> bytes:
    return (int.from_bytes(data) ^ int.from_bytes(pad)).to_bytes(len(data))


CLASSES = {
    "store": "agentraft_ray.actors.checkpoint_store:CheckpointStoreActor",
    "breaker": "agentraft_ray.actors.breaker.actor:BreakerActor",
    "coordinator": "agentraft_ray.actors.coordinator:CoordinatorActor",
    "worker": "agentraft_ray.actors.worker:WorkerActor",
    "verifier": "agentraft_ray.actors.verifier:VerifierActor",
    "vllm": "agentraft_ray.actors.vllm:VLLMVerifierActor",
}
"""Role -> class. All of them are plain classes; only this file knows that they are actors."""

_FETCH_S = 60.0
_CONTROL = (
    "ping",
    "cancel",
    "drain",
    "stats",
    "flush",
    "renew_lease",
    "release_lease",
    "revoke_lease",
    "wait_forever",
)
_BLOCKED_BY_USERS = ("worker", "verifier")  # they run users' code
# At least, so that steps do not take the core from a coordinator; see decision 0033.
_USERS_NICENESS = 5
_CONTROL_CALLS_MAX = 16
_WORK_CALLS_MAX = 10_000  # the actors limit their own work


@cache
def _remote(role: str) -> Any:
    actor_class = facade(import_object(CLASSES[role]), has_own_loop=role in _BLOCKED_BY_USERS)
    return ray.remote(concurrency_groups={"control": _CONTROL_CALLS_MAX})(actor_class)


def create(
    role: str,
    name: str,
    args: tuple[Any, ...],
    authority: CertificateAuthority,
    *,
    num_cpus: float = 0.0,
    num_gpus: float = 0.0,
    resources: Mapping[str, float] | None = None,
    node_id: str | None = None,
    detached: bool = False,
    observing: bytes | None = None,
) -> Any:
    """Start an actor; its handle, which must be kept: without `detached` the actor ends with it.
    `node_id`: on that node or nowhere; without it, actors are spread over the nodes, so that a node
    that is lost takes few of them along.

    It restarts by itself when its process dies, with the same arguments and no memory.

    Calls are never repeated by Ray (`max_task_retries=0`): whether a lost call did its work is
    decided by the log.
    """
    options: dict[str, Any] = {
        "name": name,
        "namespace": NAMESPACE,
        "num_cpus": num_cpus,
        "num_gpus": num_gpus,
        "max_restarts": -1,
        "max_task_retries": 0,
        "max_concurrency": _WORK_CALLS_MAX,
        "scheduling_strategy": "SPREAD",
    }
    if resources:
        options["resources"] = dict(resources)
    if node_id is not None:
        # Not soft=True: Ray 2.60 was seen to put half of such actors without CPUs elsewhere
        # although the node was there.
        options["scheduling_strategy"] = NodeAffinitySchedulingStrategy(node_id, soft=False)
    if detached:
        options["lifetime"] = "detached"
    return _remote(role).options(**options).remote(*split((authority, *args)), observing=observing)
