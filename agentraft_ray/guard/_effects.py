"""The wrapper that `Guard.effect` returns, which passes each call to the running step.

Only a wrapper can gate a function, because listing it cannot change the references to it. A blocked
call always raises an exception, because code would mistake a returned hint for a receipt.
"""

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any

from agentraft_ray._util.running_step import blocked_submitter, running_step, thread_origin
from agentraft_ray._util.signatures import read_signature, share_annotations
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.pipeline import StepContext


def wrap_as_effect(
    function: Callable[..., Any], declaration: object, name: str
) -> Callable[..., Any]:
    """Return a wrapper that calls `function` only as a recorded effect of the running step."""

    @functools.wraps(function)
    async def async_effect(*args: Any, **kwargs: Any) -> Any:
        return await _perform(declaration, name, args, kwargs)

    @functools.wraps(function)
    def effect(*args: Any, **kwargs: Any) -> Any:
        return _perform(declaration, name, args, kwargs)

    wrapper = async_effect if inspect.iscoroutinefunction(function) else effect
    share_annotations(function, wrapper)  # Frameworks parse a tool's arguments by them.
    return wrapper


def supplying_key(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function without the parameter `idempotency_key`, which it fills in itself.

    Raises:
        InvalidConfig: The function cannot take the key by its name.
    """
    signature = read_signature(function)
    parameters = dict(signature.parameters)
    positional = [name for name, it in parameters.items() if it.kind <= it.VAR_POSITIONAL]
    key = parameters.pop("idempotency_key", None)
    is_last = key and key.kind is key.POSITIONAL_OR_KEYWORD and positional[-1] == key.name
    if key is None or not (is_last or key.kind is key.KEYWORD_ONLY):
        raise InvalidConfig(
            f"With keyed=True, {function.__name__} must have idempotency_key as its last or as a "
            "keyword-only parameter. Add it, and send it to the service."
        )

    @functools.wraps(function)
    async def async_keyed(*args: Any, **kwargs: Any) -> Any:
        return await function(*args, **_with_key(kwargs))

    @functools.wraps(function)
    def keyed(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **_with_key(kwargs))

    wrapper = async_keyed if inspect.iscoroutinefunction(function) else keyed
    share_annotations(function, wrapper)
    vars(wrapper)["__signature__"] = signature.replace(parameters=list(parameters.values()))
    return wrapper


def _with_key(kwargs: dict[str, Any]) -> dict[str, Any]:
    # A nested function would be pickled for Ray with its context variable, which fails.
    ctx = running_step.get()
    if isinstance(ctx, StepContext) and ctx.host is not None:
        return kwargs | {"idempotency_key": ctx.idempotency_key}
    return kwargs  # A test calls the function directly.


def _perform(
    declaration: object, name: str, args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> Any:
    ctx = running_step.get()
    submitter = blocked_submitter()
    if submitter is None and isinstance(ctx, StepContext) and ctx.host is not None:
        return ctx.host.journal.perform(declaration, args, kwargs)
    reason = (
        "it must be called inside a running step. In a step, start threads with ThreadPoolExecutor "
        "or asyncio.to_thread. In a test, call the function's __wrapped__ attribute."
        if submitter is None
        else "async code submitted it to a thread pool and may be blocking the event loop. Use "
        "`await asyncio.to_thread(...)`, or submit it from a `def` function."
    )
    error = NonRetryableError(f"the effect {name!r} did not run, because {reason}")
    origin = thread_origin.get()
    context = submitter or (origin and origin.context)
    starter = None if context is None else context.get(running_step)
    if isinstance(starter, StepContext) and starter.host is not None:
        starter.host.end_with(error)
    raise error
