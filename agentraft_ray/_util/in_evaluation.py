"""Checks that prevent real side effects and durable runs during a fault injection evaluation.

The context shows whether code works for an evaluation. A step can also pass work to a thread or a
child process that no context reaches, so code without a context goes by an environment variable.
Other Ray tasks and processes that existed before have neither.

Marking those would need patches of Ray's private methods, and would still miss services and other
machines.
"""

import multiprocessing
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from agentraft_ray._util.identity import digest
from agentraft_ray._util.tracebacks import chain_of
from agentraft_ray.errors import NonRetryableError

in_evaluation: ContextVar[bool | None] = ContextVar("agentraft_in_evaluation", default=None)
"""True in an evaluated step, False in work that is known to be real, and otherwise None."""

REJECTED = "an evaluation must not"
JOBS_PIPELINE = "evaluation of "  # The start of the name of the pipeline that runs the jobs.
_VARIABLE = "AGENTRAFT_IN_EVALUATION"

_lock = threading.RLock()  # The garbage collector may close an abandoned job at any time.
_holders = 0
_unseen_effects = 0


def reject_in_evaluation(action: str) -> None:
    """Raise NonRetryableError if the calling code may be working for an evaluation."""
    if may_be_evaluated():
        note_unseen_effect()
        raise NonRetryableError(
            f"{REJECTED} {action}. Pass the step's own context to effects, and start "
            "other pipelines with ctx.run. If this is production work, run the evaluation in a "
            "separate process, and restart the pools that it has used.",
            by_evaluation=True,
        )


def is_rejected_by_evaluation(error: BaseException) -> bool:
    """Return True if `reject_in_evaluation` has raised an error or one of its causes."""
    return any(
        isinstance(cause, NonRetryableError) and "by_evaluation" in cause.fields
        for cause in chain_of(error)
    )


def may_be_evaluated() -> bool:
    """Return True if the calling code may be working for an evaluation."""
    is_evaluated = in_evaluation.get()
    return _is_process_marked() if is_evaluated is None else is_evaluated


def _inherited_settings() -> dict[str, Any]:
    """Return what `multiprocessing` copies to new processes.

    They are forked from a server by default, whose environment dates from its first use.
    """
    settings: dict[str, Any] = multiprocessing.current_process()._config  # type: ignore[attr-defined]
    return settings


def _is_process_marked() -> bool:
    return bool(_inherited_settings().get(_VARIABLE, _VARIABLE in os.environ))


def mark_of_new_work() -> bool | None:
    """Return `in_evaluation` for a new run or batch, so that no later evaluation can stop it."""
    return in_evaluation.get() if may_be_evaluated() else False


def note_unseen_effect() -> None:
    """Tell this process's evaluations that an effect is missing from their trials' logs."""
    global _unseen_effects  # noqa: PLW0603
    with _lock:
        _unseen_effects += 1


def unseen_effects() -> int:
    """Return the number of calls of `note_unseen_effect`."""
    return _unseen_effects


@contextmanager
def evaluation_process() -> Iterator[None]:
    """Make `reject_in_evaluation` raise in this process and new children. Blocks may overlap."""
    global _holders  # noqa: PLW0603
    with _lock:
        if not _holders and _is_process_marked():
            _holders = 1  # An inherited mark must outlast every block.
        _holders += 1
        os.environ[_VARIABLE] = "1"
        _inherited_settings()[_VARIABLE] = True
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
                os.environ.pop(_VARIABLE, None)
                _inherited_settings()[_VARIABLE] = False


def job_prefix(task_id: str) -> str:
    """Return the start of the row ids of a task's jobs, by which an erasure finds them."""
    return digest(task_id.encode(errors="replace")).hex()[:16]
