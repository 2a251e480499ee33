"""Checks that prevent real side effects and durable runs during a fault injection evaluation.

A step can pass work to any thread or process through a queue, where no context follows it. So a
process that runs trials rejects all real effects, and so do its children. New children inherit an
environment variable, and existing children find a file that their parent has locked.
"""

from __future__ import annotations

import fcntl
import functools
import os
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from agentraft_ray._util.import_hooks import after_import
from agentraft_ray.errors import NonRetryableError

__all__ = ["REJECTED", "evaluation_process", "in_evaluation", "reject_in_evaluation"]

in_evaluation: ContextVar[bool | None] = ContextVar("agentraft_in_evaluation", default=None)
"""True in an evaluated step, False in a step that a cluster has assigned, and otherwise None."""

REJECTED = "an evaluation must not"
_VARIABLE = "_AGENTRAFT_IN_EVALUATION"

_lock = threading.RLock()  # The garbage collector may close an abandoned job at any time.
_marks = ExitStack()
_holders = 0


def reject_in_evaluation(action: str) -> None:
    """Raise NonRetryableError if the calling code may be working for an evaluation."""
    is_evaluated = in_evaluation.get()
    if is_evaluated or (is_evaluated is None and (_VARIABLE in os.environ or _parent_evaluates())):
        raise NonRetryableError(
            f"{REJECTED} {action}. Pass the step's own context to effects, and start other "
            "pipelines with ctx.run. If this is production work, run the evaluation in a separate "
            "process, and restart the pools that it has used."
        )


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


def _marker(pid: int) -> Path:
    return Path(tempfile.gettempdir(), f"agentraft-evaluation-{os.getuid()}-{pid}")


@contextmanager
def _marked() -> Iterator[None]:
    with ExitStack() as stack:
        descriptor, path = tempfile.mkstemp()
        stack.callback(os.close, descriptor)
        # Unlike the file, its lock neither survives a crash nor passes to a forked child.
        fcntl.lockf(descriptor, fcntl.LOCK_EX)
        stack.callback(Path(path).replace(_marker(os.getpid())).unlink, missing_ok=True)
        if _VARIABLE not in os.environ:
            os.environ[_VARIABLE] = "1"
            stack.callback(os.environ.pop, _VARIABLE, None)
        yield


def _parent_evaluates() -> bool:
    # With the start method "forkserver", the owner of a pool is not the parent of its workers.
    get_owner = getattr(sys.modules.get("multiprocessing"), "parent_process", lambda: None)
    return _is_marked(os.getppid()) or (
        (owner := get_owner()) is not None and _is_marked(owner.pid)
    )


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
    """Pass the environment variable to the Ray tasks and actors that evaluated steps start."""

    def hook(kind: Any) -> None:
        kind._remote = _with_variable(kind._remote)

    after_import(
        {
            "ray.remote_function": lambda module: hook(module.RemoteFunction),
            "ray.actor": lambda module: hook(module.ActorClass),
        }
    )


def _with_variable(submit: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(submit)
    def wrapper(remote: Any, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        environment = options.get("runtime_env") or {}
        variables = environment.get("env_vars") or {}
        if not in_evaluation.get() or _VARIABLE in variables:
            return submit(remote, args=args, kwargs=kwargs, **options)
        # `options()` rejects these names.
        for name in ("serialized_runtime_env_info", "max_calls", "concurrency_groups"):
            options.pop(name, None)
        options["runtime_env"] = {**environment, "env_vars": {**variables, _VARIABLE: "1"}}
        return remote.options(**options).remote(*(args or ()), **(kwargs or {}))

    return wrapper
