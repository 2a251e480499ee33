"""Checks that prevent real side effects and durable runs during a fault injection evaluation.

A step can pass work to any thread or process through a queue, where no context follows it. So a
process that runs trials rejects all real effects, and so do its children. New children inherit an
environment variable and, on Linux, a resource limit, which survives a cleared environment. Other
descendants find a file that their ancestor has locked.
"""

from __future__ import annotations

import fcntl
import functools
import os
import resource
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from agentraft_ray._util.identity import digest
from agentraft_ray._util.import_hooks import after_import
from agentraft_ray.errors import NonRetryableError

__all__ = [
    "JOBS_PIPELINE",
    "REJECTED",
    "evaluation_process",
    "in_evaluation",
    "last_unseen_effect",
    "note_unseen_effect",
    "reject_in_evaluation",
]

in_evaluation: ContextVar[bool | None] = ContextVar("agentraft_in_evaluation", default=None)
"""True in an evaluated step, False in a step that a cluster has assigned, and otherwise None."""

REJECTED = "an evaluation must not"
JOBS_PIPELINE = "evaluation of "  # The start of the name of the pipeline that runs the jobs.
_VARIABLE = "_AGENTRAFT_IN_EVALUATION"  # The ids of the evaluating processes.
_RLIMIT_LOCKS = 10  # Linux passes this limit to children, but has not enforced it since 2.4.25.
_LIMIT_MARKS = range(0x4152 << 32, 0x4153 << 32)  # The value of that limit for each process id.
_MARK_ACTOR_S = 300.0
_UNMARK_ACTOR_S = 5.0

_lock = threading.RLock()  # The garbage collector may close an abandoned job at any time.
_marks = ExitStack()
_holders = 0
_marked_actors: set[object] = set()


def reject_in_evaluation(action: str) -> None:
    """Raise NonRetryableError if the calling code may be working for an evaluation."""
    if may_be_evaluated():
        note_unseen_effect()
        raise NonRetryableError(
            f"{REJECTED} {action}. Pass the step's own context to effects, and start other "
            "pipelines with ctx.run. If this is production work, run the evaluation in a separate "
            "process, and restart the pools that it has used."
        )


def may_be_evaluated() -> bool:
    """Return True if the calling code may be working for an evaluation."""
    is_evaluated = in_evaluation.get()
    return bool(_evaluators()) if is_evaluated is None else is_evaluated


def note_unseen_effect() -> None:
    """Tell the evaluations on this machine that an effect is missing from their trials' logs."""
    for pid in _evaluators():
        with suppress(OSError):  # Opening the file instead would release this process's lock.
            os.utime(_marker(pid), ns=(0, time.time_ns()), follow_symlinks=False)


def last_unseen_effect() -> int:
    """Return a number that changes with `note_unseen_effect`. Requires `evaluation_process`."""
    return _marker(os.getpid()).stat().st_mtime_ns


@contextmanager
def evaluation_process() -> Iterator[None]:
    """Make `reject_in_evaluation` raise in this process and its children. Blocks may overlap."""
    global _holders  # noqa: PLW0603
    with _lock:
        if not _holders:
            _hook_ray()
            _marks.enter_context(_marked())
        _holders += 1
    # On a cluster, the job itself is an assigned step.
    token = in_evaluation.set(in_evaluation.get() or None)
    try:
        yield
    finally:
        with suppress(ValueError):  # An abandoned coroutine is closed in another context.
            in_evaluation.reset(token)
        with _lock:
            _holders -= 1
            if not _holders:
                _marks.close()


def _marker(pid: int | str) -> Path:
    return Path(_marker_folder(), f"agentraft-evaluation-{os.getuid()}-{pid}")


@functools.cache
def _marker_folder() -> str:
    # Prefer a fixed folder, because a child may have another TMPDIR.
    return "/tmp" if os.access("/tmp", os.W_OK) else tempfile.gettempdir()  # noqa: S108


@contextmanager
def _marked() -> Iterator[None]:
    with ExitStack() as stack:
        descriptor, path = tempfile.mkstemp(dir=_marker_folder())
        stack.callback(os.close, descriptor)
        # Unlike the file, its lock neither survives a crash nor passes to a forked child.
        fcntl.lockf(descriptor, fcntl.LOCK_EX)
        stack.callback(Path(path).replace(_marker(os.getpid())).unlink, missing_ok=True)
        set_mark = _mark_setter()
        set_mark(None, is_on=True)
        stack.callback(set_mark, None, is_on=False)
        stack.callback(_marked_actors.clear)
        if sys.platform == "linux":
            limits = resource.getrlimit(_RLIMIT_LOCKS)
            with suppress(ValueError, OSError):  # The hard limit may be lower.
                resource.setrlimit(_RLIMIT_LOCKS, (_LIMIT_MARKS[os.getpid()], limits[1]))
                stack.callback(resource.setrlimit, _RLIMIT_LOCKS, limits)
        yield


def _mark_setter() -> Callable[..., None]:
    """Return a function that is pickled by value, because an actor may lack this package."""
    pid = str(os.getpid())

    def set_mark(_actor: object, *, is_on: bool) -> None:
        others = [other for other in os.environ.get(_VARIABLE, "").split() if other != pid]
        if pids := [*others, pid] if is_on else others:
            os.environ[_VARIABLE] = " ".join(pids)
        else:
            os.environ.pop(_VARIABLE, None)

    return set_mark


def _evaluators() -> list[str]:
    # With the start method "forkserver", the owner of a pool is not the parent of its workers.
    owner = getattr(sys.modules.get("multiprocessing"), "parent_process", lambda: None)()
    parents = {*_with_ancestors(os.getppid()), *([owner.pid] if owner else [])}
    pids = [*filter(_is_marked, parents)]
    if sys.platform == "linux" and (limit := resource.getrlimit(_RLIMIT_LOCKS)[0]) in _LIMIT_MARKS:
        pids.append(_LIMIT_MARKS.index(limit))
    return [*os.environ.get(_VARIABLE, "").split(), *map(str, pids)]


@functools.cache
def _with_ancestors(pid: int) -> tuple[int, ...]:
    """Return a process and, on Linux, its ancestors."""
    try:
        name, _, fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")
    except OSError:
        return (pid,)
    # Ray's workers also serve production, so `_hook_ray` marks them individually.
    parent = 0 if name.endswith(b"(raylet") else int(fields.split()[1])
    return (pid, *(_with_ancestors(parent) if parent else ()))


def _is_marked(pid: int) -> bool:
    try:
        if (marker := _marker(pid)).lstat().st_uid == os.getuid():
            with marker.open("rb") as file:
                fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


@functools.cache
def _hook_ray() -> None:
    """Pass the environment variable to the Ray tasks and actors that evaluated steps use."""

    def hook_tasks(module: Any) -> None:
        task = module.RemoteFunction
        task._remote = _with_variable(task._remote, may_be_evaluated)

    def hook_actors(module: Any) -> None:
        actor, handle = module.ActorClass, module.ActorHandle
        actor._remote = _with_variable(actor._remote, in_evaluation.get)
        handle._actor_method_call = _marking_actor(handle._actor_method_call)

    after_import({"ray.remote_function": hook_tasks, "ray.actor": hook_actors})


def _marking_actor(call: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(call)
    def wrapper(actor: Any, method: str, *args: Any, **options: Any) -> Any:
        if _holders and not method.startswith("__ray_") and may_be_evaluated():
            _mark_actor(actor)
        return call(actor, method, *args, **options)

    return wrapper


def _mark_actor(actor: Any) -> None:
    """Make an actor of the application reject effects until this process stops evaluating."""
    if actor._actor_id in _marked_actors or actor._ray_is_cross_language:
        return
    if actor._ray_actor_creation_function_descriptor.module_name.startswith("agentraft_ray."):
        return
    send = functools.partial(actor.__ray_call__.remote, _mark_setter())

    def unmark() -> None:
        with suppress(Exception):  # The actor may be dead or busy.
            if sys.modules["ray"].is_initialized():
                send(is_on=False).future().result(_UNMARK_ACTOR_S)

    _marks.callback(unmark)
    # Wait, because a concurrent actor does not execute its calls in order.
    send(is_on=True).future().result(_MARK_ACTOR_S)
    _marked_actors.add(actor._actor_id)


def _with_variable(submit: Callable[..., Any], applies: Callable[[], object]) -> Callable[..., Any]:
    @functools.wraps(submit)
    def wrapper(remote: Any, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        environment = options.get("runtime_env") or {}
        variables = environment.get("env_vars") or {}
        if _VARIABLE in variables or not applies():
            return submit(remote, args=args, kwargs=kwargs, **options)
        # `options()` rejects these names.
        for name in ("serialized_runtime_env_info", "max_calls", "concurrency_groups"):
            options.pop(name, None)
        variables = {**variables, _VARIABLE: str(os.getpid())}
        options["runtime_env"] = {**environment, "env_vars": variables}
        started = remote.options(**options).remote(*(args or ()), **(kwargs or {}))
        if hasattr(started, "_actor_id") and not options.get("get_if_exists"):
            _marked_actors.add(started._actor_id)
        return started

    return wrapper


def job_prefix(task_id: str) -> str:
    """Return the start of the row ids of a task's jobs, by which an erasure finds them."""
    return digest(task_id.encode(errors="replace")).hex()[:16]
