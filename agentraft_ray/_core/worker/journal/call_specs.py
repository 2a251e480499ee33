"""The name, identity and description of a function's call, from which the journal records it."""

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any

from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._core.worker.journal.call import CallSpec
from agentraft_ray._core.worker.journal.recording import (
    TraceSpec,
    bound_arguments,
    is_lasting,
)
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._util.identity import digest
from agentraft_ray._util.import_paths import module_name
from agentraft_ray._util.workdirs import relocate_text
from agentraft_ray._values.annotations import is_routine
from agentraft_ray._values.codec import Codec
from agentraft_ray._values.output_type import OutputType
from agentraft_ray._values.result_type import ResultType
from agentraft_ray.errors import (
    OutputNotEncodable,
)
from agentraft_ray.guard._tools import bind_arguments
from agentraft_ray.trace import TraceKind

MAX_NAME_CHARS = 200
ARGUMENT_CODEC = Codec(
    sort_keys=True, omits_locations=True, on_secret=lambda secret: secret.get_secret_value()
)


def specify_call(
    fn: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
    name: str | None,
    kind: TraceKind | None,
    **options: Any,
) -> CallSpec:
    """Return a repeatable call, which is traced if it has a `kind`. See `CallSpec` for options."""
    short_name = (name or str(getattr(fn, "__name__", "")))[:MAX_NAME_CHARS]
    name = check_call_name(name or identify_function(fn))
    return CallSpec(
        name=name,
        fn=functools.partial(fn, *args, **kwargs),
        arguments=digest_of_arguments((args, dict(kwargs)), name),
        output_type=find_result_type(fn, ResultType),
        trace=kind and trace_call(kind, short_name, fn, args, kwargs),
        **options,
    )


def open_call_scope(outer: Scope, spec: CallSpec, key: str = "") -> Scope:
    """Create the scope of a repeatable call. Its path identifies the call in a replay."""
    return outer.child(b"call", spec.name.encode(), spec.arguments, relocate_text(key).encode())


def digest_of_arguments(arguments: Any, name: str) -> bytes:
    """Return a digest of arguments that is stable across processes, or raise OutputNotEncodable."""
    try:
        return digest(ARGUMENT_CODEC.encode(arguments))
    except OutputNotEncodable as error:
        place = str(error).replace("output[0]", "args", 1).replace("output[1]", "kwargs", 1)
        message = (
            f"call {name!r}: {place}. Pass only the arguments that identify the call, and bind "
            "the others in a function with name=."
        )
        raise OutputNotEncodable(message, field=error.field) from None


def trace_call(
    kind: TraceKind,
    name: str,
    fn: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
) -> TraceSpec:
    """Return the description of a call in the step's trace."""
    given = functools.partial(bound_arguments, fn, args, kwargs)
    received = None if kind == "model" else functools.partial(bind_arguments, fn, args, kwargs)
    return TraceSpec(kind, plain_text(name), given, received=received)


def identify_function(fn: Callable[..., Any]) -> str:
    """Return a name that finds a function's calls after a restart, or raise TypeError."""
    plain = inspect.unwrap(fn)
    name = str(getattr(plain, "__qualname__", ""))
    if (
        not is_routine(plain)
        or inspect.ismethod(plain)
        or getattr(plain, "__closure__", None)
        or "<lambda>" in name
    ):
        shown = name or type(plain).__name__  # A repr can contain arguments that must be masked.
        raise TypeError(
            f"ctx.call cannot identify {shown!r:.100} after a restart, because it is not a plain "
            "named function. Pass name=, and pass everything it depends on as arguments."
        )
    module = (
        module_name(plain.__globals__)
        if inspect.isfunction(plain)
        else getattr(plain, "__objclass__", plain).__module__
    )
    return f"{module}.{name}"[-MAX_NAME_CHARS:]


def name_function(fn: Callable[..., Any]) -> str:
    """Return a function's short name, for traces."""
    while isinstance(fn, functools.partial):
        fn = fn.func
    return plain_text(str(getattr(fn, "__name__", type(fn).__name__)), MAX_NAME_CHARS)


def check_call_name(name: str) -> str:
    """Return the name of a call as the log stores it, or raise TypeError."""
    name = relocate_text(name) if isinstance(name, str) else name
    if (
        not isinstance(name, str)
        or not name
        or len(name) > MAX_NAME_CHARS
        or not name.isprintable()
    ):
        raise TypeError(
            f"the name of a call must be 1 to {MAX_NAME_CHARS} printable characters, got "
            f"{name!r:.300}"
        )
    return plain_text(name)


@functools.lru_cache(maxsize=1_024)
def _cached_type(fn: Callable[..., Any], kind: type[OutputType]) -> OutputType:
    return kind(fn)


def find_result_type(fn: Callable[..., Any], kind: type[OutputType]) -> OutputType:
    """Return the declared result type of a function.

    Nested functions are not cached, because they can be numerous and large.
    """
    if inspect.isclass(fn):
        return kind.of_annotation(fn)
    return _cached_type(fn, kind) if is_lasting(fn) else kind(fn)  # type: ignore[arg-type]
