"""Permits, with which a function checks that a guard has allowed the current call."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.guard._tools import bind_arguments

__all__ = ["permitted", "requiring_permit"]


@dataclass(slots=True)
class _Permit:
    guard: object
    tool: str
    arguments: Mapping[str, Any]
    is_valid: bool = True


_permit: ContextVar[_Permit | None] = ContextVar("agentraft_guard_permit", default=None)


@contextmanager
def permitted(guard: object, tool: str, arguments: Mapping[str, Any]) -> Iterator[None]:
    """Allow the calls of a tool with these arguments inside the block."""
    permit = _Permit(guard, tool, arguments)
    token = _permit.set(permit)
    try:
        yield
    finally:
        # Tasks and threads that the block has started keep a copy of its context.
        permit.is_valid = False
        _permit.reset(token)


def requiring_permit(function: Callable[..., Any], guard: object, tool: str) -> Callable[..., Any]:
    """Wrap `function` so that it raises NonRetryableError outside a `permitted` block."""
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidConfig(
            "guard.effect expects a function that returns its result, got the generator "
            f"{tool!r}. Remove the decorator and list it in Guard(effects=[...]) instead."
        )

    @functools.wraps(function)
    async def async_effect(*args: Any, **kwargs: Any) -> Any:
        _check_permit(function, guard, tool, args, kwargs)
        return await function(*args, **kwargs)

    @functools.wraps(function)
    def effect(*args: Any, **kwargs: Any) -> Any:
        _check_permit(function, guard, tool, args, kwargs)
        return function(*args, **kwargs)

    return async_effect if inspect.iscoroutinefunction(function) else effect


def _check_permit(
    function: Callable[..., Any],
    guard: object,
    tool: str,
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
) -> None:
    permit = _permit.get()
    if permit is None or not permit.is_valid or permit.guard is not guard or permit.tool != tool:
        raise NonRetryableError(
            f"the effect {tool!r} was called without a verdict from its guard. Make it a tool of "
            "an agent that has guard=, or call it with ctx.once(..., guard=guard)."
        )
    received = bind_arguments(function, args, kwargs)
    if changed := [
        name
        for name, value in permit.arguments.items()
        if not _is_same(received.get(name, value), value)
    ]:
        raise NonRetryableError(
            f"the effect {tool!r} was called with other values for {changed} than its guard "
            "checked. Call it with the checked values."
        )


def _is_same(received: Any, checked: Any) -> bool:
    try:
        return received is checked or bool(received == checked)
    except ValueError:  # an array has no truth value
        return False
