"""The Ray actor classes and their options."""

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

from agentraft_ray._patches.garbage import collect_rarely
from agentraft_ray._util.event_loop import EventLoopThread
from agentraft_ray._util.import_paths import import_object
from agentraft_ray.actors.controller.client import call_blocking
from agentraft_ray.actors.rpc.names import NAMESPACE
from agentraft_ray.errors import InvalidConfig


def facade(path: str, *, has_own_loop: bool) -> type[Any]:
    """Build the class given to Ray, which forwards public async calls to the class at `path`.

    Ray wraps every method of an actor class for tracing, including private ones, which would slow
    down an actor's calls to itself. With `has_own_loop`, all calls except control calls run on an
    event loop in another thread. The constructor takes a function that returns the actor's
    arguments and telemetry settings.
    """

    def init(self: Any, fetch: Callable[[], tuple[Any, ...]]) -> None:
        collect_rarely()  # Imports create many objects, and hardly any garbage.
        self.own_loop = EventLoopThread("agentraft work") if has_own_loop else None
        if self.own_loop is not None:
            self.own_loop.call(_lower_priority)
        create_actor = import_object(path)
        args, observing = fetch()
        self.actor = create_actor(*args, observing=observing)

    actor_class = import_object(path)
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
    """Lower the scheduling priority of the calling thread.

    On Linux this affects only the calling thread and the threads that it starts, so pings keep
    their priority.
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
    """Split an actor's arguments into two shares, each of which is random on its own.

    Ray writes actor arguments to its own server, and therefore to disk, where passwords and keys
    must not appear. One share is passed as an argument. The other stays in Ray's object store,
    which spills to disk only when it is full. A restarted actor joins the shares again. Both
    disappear when this program exits.

    Returns:
        The first share, and a pickled reference to the second share.
    """
    plain = pickle.dumps(args)
    pad = secrets.token_bytes(len(plain))
    # Pickle the reference explicitly, so that Ray keeps the object until this program exits and
    # does not inline it into the arguments.
    return pad, ray.cloudpickle.dumps(ray.put(_xor(plain, pad)))


def join_shares(half: bytes, other: bytes) -> tuple[Any, ...]:
    """Reconstruct an actor's arguments from the two shares that `split` returned."""
    found = pickle.loads(other).future().result(_FETCH_S)  # noqa: S301 - Ray pickles arguments itself
    args: tuple[Any, ...] = pickle.loads(_xor(found, half))  # noqa: S301
    return args


def _xor(data: bytes, pad: bytes) -> bytes:
    return (int.from_bytes(data) ^ int.from_bytes(pad)).to_bytes(len(data))


CLASSES = {
    "controller": "agentraft_ray.actors.controller.actor:ControllerActor",
    "store": "agentraft_ray.actors.checkpoint_store:CheckpointStoreActor",
    "breaker": "agentraft_ray.actors.breaker.actor:BreakerActor",
    "coordinator": "agentraft_ray.actors.coordinator:CoordinatorActor",
    "worker": "agentraft_ray.actors.worker:WorkerActor",
    "verifier": "agentraft_ray.actors.verifier:VerifierActor",
}
"""The import path of each role's class."""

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
    "evacuate",
    "hand_back",
)
_USER_CODE_ROLES = ("worker", "verifier")  # These roles run user code.
# The minimum niceness of user code, so that steps do not starve a coordinator.
_USERS_NICENESS = 5
_MAX_CONTROL_CALLS = 16
_MAX_WORK_CALLS = 10_000  # The actors limit their own concurrency.


@cache
def _remote(role: str) -> Any:
    actor_class = facade(CLASSES[role], has_own_loop=role in _USER_CODE_ROLES)
    return ray.remote(concurrency_groups={"control": _MAX_CONTROL_CALLS})(actor_class)


def create(
    role: str,
    name: str,
    given: Mapping[str, Any],
    fetch: Callable[[], tuple[Any, ...]] | None = None,
) -> Any:
    """Start an actor with the `given` Ray options, and return its handle.

    Keep the handle: unless the actor is detached, it ends when the handle is dropped. The extra
    option `node_id` restricts it to one node. Unless `fetch` supplies the actor's arguments, each
    of its processes gets them from the controller, so they are current and Ray never stores them.

    Ray restarts a crashed actor without its state. Ray never retries calls (`max_task_retries=0`),
    because only the run's log can show whether a lost call took effect.
    """
    options: dict[str, Any] = {
        "name": name,
        "namespace": NAMESPACE,
        "num_cpus": 0,
        "max_restarts": -1,
        "max_task_retries": 0,
        "max_concurrency": _MAX_WORK_CALLS,
        **given,
    }
    if node_id := options.pop("node_id", None):
        # With soft=True, Ray 2.60 placed half of the zero-CPU actors elsewhere even though the node
        # was available.
        options["scheduling_strategy"] = NodeAffinitySchedulingStrategy(node_id, soft=False)
    fetch = fetch or functools.partial(call_blocking, name.partition("/")[0], "arguments", name)
    return _remote(role).options(**options).remote(fetch)


def check(step: str, given: Mapping[str, Any]) -> None:
    """Raise `InvalidConfig` if Ray rejects the options of a step."""
    try:
        _remote("worker").options(**given)
    except (TypeError, ValueError) as error:
        raise InvalidConfig(f"Ray rejects the options of step {step!r}: {error}") from None


def environment_at(given: Mapping[str, Any], variables: list[str]) -> dict[str, str | None]:
    """Return environment variables as an actor with the `given` options would see them."""
    read = ray.remote(lambda: {name: os.getenv(name) for name in variables})
    return dict(read.options(num_cpus=0, **given).remote().future().result(_FETCH_S))
