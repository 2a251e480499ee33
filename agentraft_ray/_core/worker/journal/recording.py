"""Encoding of a call's arguments and result for the trace, in a framework-neutral form."""

import contextlib
import functools
import inspect
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._core.protocol.data.values import Payload
from agentraft_ray._util.identity import digest
from agentraft_ray._util.signatures import read_signature
from agentraft_ray._values.codec import Codec
from agentraft_ray._values.comparison import comparison_digest
from agentraft_ray._values.quoting import MASK
from agentraft_ray.errors import OutputNotEncodable
from agentraft_ray.limits import Limits
from agentraft_ray.trace import BlockedAction, TracedCall, TraceKind

_log = logging.getLogger("agentraft_ray")


_MASKING = Codec(on_secret=lambda _: MASK)
_MAX_DEPTH = 20  # the depth of the search for parts of a value that cannot be encoded
# Shorter strings are stored twice, because a reference to them would save no space.
_MIN_SHARED_CHARS = 16
_MAX_SHARED_TEXTS = 64  # Each shared text costs one search of the output.
_ACTION_FIELDS = (
    "kind",
    "name",
    "arguments",
    "result",
    "status",
    "error",
    "is_generated",
    "started_at",
    "seconds",
)


@dataclass(frozen=True, slots=True)
class TraceSpec:
    """The description of a call in the trace.

    Attributes:
        kind: The kind of call.
        agent: See `CallDetails`, also for `body`.
        name: The name in the trace and in events. It must not contain arguments.
        arguments: Returns the arguments by parameter name. It is called before the function runs,
            and not in a replay.
        result: Converts the function's return value to the result in the trace. By default they are
            the same.
        received: Returns the validated arguments and defaults, by which rules find the call.
        remote_calls: Returns the calls that a service made inside this call, after it has ended.
        conversation: See `CallDetails`, also for `system_id`.
    """

    kind: TraceKind
    name: str
    arguments: Callable[[], Mapping[str, Any]] = dict
    result: Callable[[Any], Any] | None = None
    received: Callable[[], Mapping[str, Any]] | None = None
    remote_calls: Callable[[], Sequence[TracedCall]] = tuple
    agent: str = ""
    body: bytes = b""
    conversation: bytes = b""
    system_id: str = ""

    def digests(self, key: bytes) -> dict[str, bytes] | None:
        """Return the digest of each argument in `received`, or None if they are not known."""
        if self.received is not None:
            with tolerating_errors(self.name):
                return {
                    plain_text(name): comparison_digest(key, value)
                    for name, value in self.received().items()
                }
        return None


class ToolReport(Exception):
    """An exception with which an adapter records that a tool has failed or paused.

    Attributes:
        is_refusal: Whether the tool has deliberately refused the call, as with `ModelRetry`.
    """

    is_refusal = False

    def text(self) -> str | None:
        """Return the error text that the model sees, or None if the tool paused for a human.

        A pause does not appear in the trace.
        """
        return str(self)


def encode_arguments(arguments: Mapping[str, Any], limits: Limits) -> Payload | None:
    """Return the arguments of a call as a payload with masked secrets, or None if there are none.

    This never raises, because a problem with the trace must not fail the call. The largest
    arguments are replaced by a note until the rest fits in a record.
    """
    shown = dict(arguments)
    if not shown:
        return None
    data = _encode(shown)
    excess = len(data) - limits.max_payload_bytes
    if excess > 0:
        sizes = {key: len(_encode(value)) for key, value in shown.items()}
        for key in sorted(sizes, key=sizes.__getitem__, reverse=True):
            if excess > 0:
                shown[key] = f"<{sizes[key]:,} bytes omitted>"
                excess -= sizes[key] - len(_encode(shown[key]))
        data = _encode(shown)
    return payload_of(data)


def has_mask(recorded: Any) -> bool:
    """Return True if a recorded argument may have contained a secret."""
    return MASK.encode() in _encode(recorded)


@contextlib.contextmanager
def tolerating_errors(name: str) -> Iterator[None]:
    """Log and suppress errors in describing a call, so that the call itself does not fail."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - providers and frameworks can add formats at any time
        _log.warning(
            "The trace of call %r is incomplete, because describing it raised %s.",
            name,
            type(error).__name__,
        )


def payload_of(data: bytes) -> Payload:
    """Return the payload that holds `data`."""
    return Payload(digest(data), len(data), data)


def bound_arguments(
    fn: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the arguments of a call by parameter name.

    Extra positional arguments become a list under the name of the `*args` parameter.
    """
    if not args:
        return dict(kwargs)
    names, rest = _cached_parameters(fn) if is_lasting(fn) else _parameters(fn)
    extra = {rest: list(args[len(names) :])} if len(args) > len(names) else {}
    return {**dict(zip(names, args, strict=False)), **extra, **kwargs}


def lasting[F: Callable[..., Any]](fn: F) -> F:
    """Declare that a nested function serves many runs, so that its signature may be cached."""
    vars(fn)["is_lasting"] = True
    return fn


def is_lasting(fn: Callable[..., Any]) -> bool:
    """Return True if `fn` is safe to use as a cache key.

    A nested function is not, because it may be new in each run and hold that run's data.
    """
    return inspect.isfunction(fn) and (
        hasattr(fn, "is_lasting")
        or (fn.__closure__ is None and not fn.__code__.co_flags & inspect.CO_NESTED)
    )


def _parameters(fn: Callable[..., Any]) -> tuple[list[str], str]:
    try:
        parameters = read_signature(fn).parameters.values()
    except TypeError, ValueError:  # some built-in functions have no signature
        return [], "args"
    names = [
        parameter.name
        for parameter in parameters
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
    ]
    return names, next(
        (parameter.name for parameter in parameters if parameter.kind is parameter.VAR_POSITIONAL),
        "args",
    )


_cached_parameters = functools.lru_cache(maxsize=1_024)(_parameters)


def encode_leniently(value: Any, max_bytes: int) -> bytes:
    """Encode a value for display only, replacing unsupported or large data with a note."""
    data = _encode(value)
    return data if len(data) <= max_bytes else _encode(f"<{len(data):,} bytes omitted>")


def encode_actions(actions: Sequence[TracedCall], max_bytes: int) -> Payload | None:
    """Encode a child run's actions or a provider's tool calls for the caller's trace.

    If they are too large, their arguments and results are omitted.
    """
    if not actions:
        return None
    happened = (
        action for action in actions if not (isinstance(action, BlockedAction) and action.is_shadow)
    )
    calls = [
        {name: getattr(action, name) for name in _ACTION_FIELDS}
        for action in sorted(happened, key=lambda recorded: recorded.started_at)
    ]
    return _encode_calls(calls, max_bytes)


def encode_node_calls(calls: Sequence[TracedCall], max_bytes: int) -> Payload:
    """Encode the trace of a checked node like `encode_actions`, but in its given order."""
    names = (*_ACTION_FIELDS, "system_id")
    return _encode_calls(
        [{name: getattr(call, name) for name in names} for call in calls], max_bytes
    )


def _encode_calls(calls: list[dict[str, Any]], max_bytes: int) -> Payload:
    data = _encode(calls)
    if len(data) > max_bytes:
        data = _encode(
            [{name: call[name] for name in ("kind", "name", "status")} for call in calls]
        )
    return payload_of(data)


def encode_view(view: Any, output: bytes) -> Payload | None:
    """Encode a result as the trace shows it (`view`), or return None if that equals `output`.

    The encoding is a list of pieces. A piece is either literal bytes or the offset and length of a
    part of `output`, the encoded result. A string that appears in both is therefore stored once.
    """
    data = _encode(view)
    if data == output:
        return None
    pieces: list[bytes | tuple[int, int]] = []
    done = 0
    parts = [data] if data in output else _long_texts(view, 0)
    for _, part in zip(range(_MAX_SHARED_TEXTS), parts, strict=False):
        start = data.find(part, done)
        offset = output.find(part)
        if start >= 0 and offset >= 0:
            pieces += [data[done:start], (offset, len(part))]
            done = start + len(part)
    return payload_of(msgspec.msgpack.encode([*pieces, data[done:]]))


def _long_texts(value: Any, depth: int) -> Iterator[bytes]:
    if isinstance(value, (str, bytes)):
        if len(value) >= _MIN_SHARED_CHARS:
            yield value.encode(errors="replace") if isinstance(value, str) else value
    elif isinstance(value, (dict, list)) and depth < _MAX_DEPTH:
        items = value.values() if isinstance(value, dict) else value
        for item in items:
            yield from _long_texts(item, depth + 1)


def _encode(value: Any) -> bytes:
    """Encode any value, replacing secrets with a mask and unsupported parts with their types.

    `repr` is not used, because it may contain secrets.
    """
    try:
        return _MASKING.encode(value)
    except OutputNotEncodable:
        return _MASKING.encode(_encodable(value, ()))


def _encodable(value: Any, enclosing: tuple[int, ...]) -> Any:
    if isinstance(value, str):
        return plain_text(value)
    if (
        isinstance(value, (Mapping, list, tuple))
        and len(enclosing) < _MAX_DEPTH
        and id(value) not in enclosing
    ):
        inner = (*enclosing, id(value))
        if isinstance(value, Mapping):
            return {plain_text(str(key)): _encodable(item, inner) for key, item in value.items()}
        return [_encodable(item, inner) for item in value]
    try:
        # Test the value at its real nesting depth.
        _MASKING.encode(functools.reduce(lambda item, _: [item], enclosing, value))
    except OutputNotEncodable:
        return f"<{type(value).__name__}>"
    return value
