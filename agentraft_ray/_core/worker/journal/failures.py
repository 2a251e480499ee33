"""Classification and recording of exceptions, so that a replay raises the same type and text."""

import operator
import sys
from collections.abc import Iterator, Sequence
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, cast
from uuid import UUID

import msgspec

from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._providers.hooks.errors import origins_of
from agentraft_ray._util.import_paths import module_name
from agentraft_ray._util.outages import (
    FINAL_FAULTS,
    Outage,
    is_model_error,
    is_model_limit_error,
    model_fault,
)
from agentraft_ray._util.tracebacks import chain_of, masked
from agentraft_ray._util.verdicts import plain_name
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray.errors import (
    AgentRaftError,
    CallFailed,
    MaxRetriesExceeded,
    NonRetryableError,
    OutputNotEncodable,
    OutputRejected,
    OutputUndecided,
)

_MAX_DEPTH = 8
_MAX_ATTRIBUTE_BYTES = 64 * 1024
_SCALARS = (str, bytes, int, float, bool, type(None), Decimal, UUID, date, datetime, timedelta)


def explicit_causes(error: BaseException, depth: int = _MAX_DEPTH) -> Iterator[BaseException]:
    """Yield an exception, its group members and its ``from`` causes, recursively."""
    yield error
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    if depth:
        for cause in (*members, error.__cause__):
            if cause is not None:
                yield from explicit_causes(cause, depth - 1)


def cause_ids(error: BaseException) -> set[int]:
    """Return the `id` of each explicit cause of an exception, and of the responses behind them."""
    return {key for cause in explicit_causes(error) for key in (id(cause), *origins_of(cause))}


def is_final(error: BaseException) -> bool:
    """Return True for a `NonRetryableError`, or a prompt that is too long or is blocked."""
    return any(map(_is_final_cause, explicit_causes(error)))


def is_model_limit(error: BaseException) -> bool:
    """Return True if an error is final only because of one model's context or its own filter."""
    causes = list(filter(_is_final_cause, explicit_causes(error)))
    return bool(causes) and all(map(_concerns_one_model, causes))


def _is_final_cause(cause: BaseException) -> bool:
    if isinstance(cause, NonRetryableError):
        return True
    return is_model_error(cause) and model_fault(cause) in FINAL_FAULTS


def _concerns_one_model(cause: BaseException) -> bool:
    if isinstance(cause, NonRetryableError):
        return bool(getattr(cause, "is_model_limit", False))
    return is_model_limit_error(cause)


def exhausted_child(error: BaseException) -> BaseException | None:
    """Return the failure of a child run without retries left, if it has caused `error`."""
    for cause in explicit_causes(error):
        if isinstance(cause, OutputRejected):  # The step has turned the failure into feedback.
            return None
        failure = cause.__cause__ if isinstance(cause, CallFailed) else None
        if isinstance(failure, MaxRetriesExceeded) or (
            isinstance(failure, OutputUndecided) and failure.fields.get("is_exhausted")
        ):
            return cause
    return None


def culprit_in(error: BaseException) -> str:
    """Return the `Wait.culprit` of a step's exception: a check, or else the original class."""
    failure = exhausted_child(error) or error
    if not isinstance(failure, CallFailed):
        return type(failure).__name__
    if isinstance(failure.__cause__, AgentRaftError) and "culprit" in failure.__cause__.fields:
        return str(failure.__cause__.culprit)
    return plain_name(failure.fields.get("verifier") or failure.fields.get("kind", ""))


def encode_failure(
    error: BaseException, outage: Outage | None, inner_paths: Sequence[bytes] = ()
) -> bytes:
    """Encode an exception, its outage, and the paths of the inner calls that caused it.

    The encoding has the exception's class, text, plain attributes and causes, all without
    credentials. These are also removed from the message of `error` itself, so that the step reads
    the same text as its replay, and cannot pass a key on to a model.
    """
    for cause in chain_of(error):
        if masked(text := _text_of(cause), error) != text:
            for name, value in {**vars(cause), "args": cause.args}.items():
                object.__setattr__(cause, name, _without_keys(value, error))
    inner = {"inner": list(inner_paths)} if inner_paths else {}
    return encode_output(
        {
            "error": _without_keys(_describe(error, _MAX_DEPTH), error),
            "outage": outage and msgspec.to_builtins(outage),
            **inner,
        }
    )


def inner_paths_of(data: bytes) -> tuple[bytes, ...]:
    """Return the `inner_paths` that were passed to `encode_failure`."""
    return tuple(decode_output(data).get("inner", ()))


def decode_failure(data: bytes) -> tuple[Exception, Outage | None]:
    """Decode the result of `encode_failure` without importing modules or calling `__init__`."""
    record = decode_output(data)
    return _rebuild(record["error"]), msgspec.convert(record["outage"], Outage | None)


def _without_keys(value: Any, error: BaseException, depth: int = 4 * _MAX_DEPTH) -> Any:
    """Return a value from an exception with its texts masked, or itself if it has no credential."""
    if type(value) is str:
        text = masked(value, error)
        return value if text == value else text
    if type(value) is bytes:  # Such as the output of a failed command.
        data = masked(value.decode("latin-1"), error).encode("latin-1")
        return value if data == value else data
    if type(value) not in (list, tuple, dict) or not depth:
        return value
    items = list(value.values() if type(value) is dict else value)
    changed = [_without_keys(item, error, depth - 1) for item in items]
    if all(map(operator.is_, changed, items, strict=False)):
        return value
    return type(value)(zip(value, changed, strict=True) if type(value) is dict else changed)


def _describe(error: BaseException, depth: int) -> dict[str, Any]:
    text = _text_of(error)
    is_group = isinstance(error, ExceptionGroup) and depth > 0
    attributes = {
        **{
            name: getattr(error, name)
            for name in ("errno", "strerror", "filename")
            if isinstance(error, OSError)
        },
        **vars(error),
    }
    if _is_plain(error.args):
        args = error.args
    elif is_group:
        args = (getattr(error, "message", text),)
    else:
        args = (text,)
    return {
        "classes": [_name_of(kind) for kind in type(error).__mro__ if issubclass(kind, Exception)],
        "module": type(error).__module__,
        "text": text,
        "args": args,
        "attributes": {
            name: value
            for name, value in attributes.items()
            if value is not None and _is_plain(value)
        },
        "enums": {
            name: (_name_of(type(value)), value.name)
            for name, value in attributes.items()
            if isinstance(value, Enum)
        },
        "unset": [name for name, value in vars(error).items() if value is None],
        "members": [_describe(member, depth - 1) for member in getattr(error, "exceptions", ())]
        if is_group
        else [],
        "validation": _validation_details(error) if _is_validation_error(type(error)) else None,
        "cause": _describe(error.__cause__, depth - 1)
        if depth and isinstance(error.__cause__, Exception)
        else None,
    }


def _is_validation_error(kind: type) -> bool:
    """Return True for pydantic's ValidationError, which keeps its state in an extension module."""
    return any(
        base.__name__ == "ValidationError" and base.__module__.startswith("pydantic_core")
        for base in kind.__mro__
    )


def _validation_details(error: Any) -> tuple[str, list[tuple[Any, ...]]]:
    details = [
        (
            detail["type"],
            detail["msg"],
            detail["loc"],
            detail["input"] if _is_plain(detail["input"]) else None,
        )
        for detail in error.errors()
    ]
    return error.title, details


def _is_plain(value: Any) -> bool:
    """Return True for a small value that the codec restores unchanged."""
    if type(value) not in (*_SCALARS, list, tuple, dict):
        return False
    try:
        data = encode_output(value)
        return len(data) <= _MAX_ATTRIBUTE_BYTES and bool(decode_output(data) == value)
    except OutputNotEncodable, ValueError:  # an array has no truth value
        return False


def _rebuild(record: dict[str, Any]) -> Exception:
    """Rebuild a recorded exception.

    If its class is unavailable, use a subclass of the closest available base, with the same name
    and text.
    """
    # A script that is also imported defines its classes twice.
    known = {
        _lookup_key(_name_of(kind)): kind
        for kind in sorted(
            _subclasses(Exception), key=lambda kind: kind.__module__ == record["module"]
        )
    }
    module, _, name = record["classes"][0].partition(":")
    namespace = {
        "__module__": module,
        "__qualname__": name,
        "__str__": lambda _: record["text"],
        "__getattr__": object.__getattribute__,
    }
    keys = [_lookup_key(class_name) for class_name in record["classes"]]
    for key in filter(known.__contains__, keys):
        base = known[key]
        variants = (True, False) if key == keys[0] else (False,)
        for is_exact in variants:
            try:
                error = _instantiate(
                    base if is_exact else type(name.rpartition(".")[2], (base,), namespace), record
                )
                # This raises if the class passes unknown names on to an object that is missing, as
                # urllib's HTTPError does with its file.
                hasattr(error, "_unknown_name")
            except Exception:  # noqa: BLE001, S112 - the class is user code
                continue
            if _text_of(error) == record["text"]:
                error.__cause__ = record["cause"] and _rebuild(record["cause"])
                return error
    raise AssertionError("internal error: the recorded exception could not be rebuilt")


def _instantiate(kind: type[Exception], record: dict[str, Any]) -> Exception:
    if issubclass(kind, ExceptionGroup):
        return ExceptionGroup.__new__(
            kind, record["args"][0], [_rebuild(member) for member in record["members"]]
        )
    if _is_validation_error(kind):
        title, details = record["validation"]
        # pydantic_core is already imported, because it defines `kind`.
        custom = sys.modules["pydantic_core"].PydanticCustomError
        lines = [
            {"type": custom(name, message), "loc": loc, "input": value}
            for name, message, loc, value in details
        ]
        return cast("Exception", cast("Any", kind).from_exception_data(title, lines))
    builtin = next(base for base in kind.__mro__ if base.__module__ == "builtins")
    error: Exception = builtin.__new__(kind)  # type: ignore[call-overload]
    error.args = tuple(record["args"])
    for name, value in {
        **dict.fromkeys(record["unset"]),
        **record["attributes"],
        **_enum_members(record["enums"]),
    }.items():
        object.__setattr__(error, name, value)
    return error


def _enum_members(recorded: dict[str, tuple[str, str]]) -> dict[str, Enum]:
    """Return the recorded enum members whose classes are loaded, by attribute."""
    if not recorded:
        return {}
    known = {_lookup_key(_name_of(kind)): kind.__members__ for kind in _subclasses(Enum)}
    return {
        name: known[_lookup_key(kind)][member]
        for name, (kind, member) in recorded.items()
        if member in known.get(_lookup_key(kind), ())
    }


def _lookup_key(class_name: str) -> str:
    """Return a recorded `module:name`, without the module if the class is one of ours.

    Our modules move between releases, and the names of our exceptions are unique.
    """
    module, _, name = class_name.partition(":")
    return name if module.startswith("agentraft_ray.") else class_name


def _subclasses[T](kind: type[T]) -> Iterator[type[T]]:
    """Yield a class and its loaded subclasses in order of definition.

    The classes that `_rebuild` created are skipped.
    """
    if getattr(vars(kind).get("__str__"), "__module__", None) != __name__:
        yield kind
        for subclass in type.__subclasses__(kind):
            yield from _subclasses(subclass)


def _name_of(kind: type) -> str:
    is_main = kind.__module__ in ("__main__", "__mp_main__") and kind.__module__ in sys.modules
    module = module_name(vars(sys.modules[kind.__module__])) if is_main else kind.__module__
    return f"{module}:{kind.__qualname__}"


def _text_of(error: BaseException) -> str:
    try:
        return plain_text(str(error))
    except Exception:  # noqa: BLE001 - `__str__` is user code, and may need attributes that were not recorded
        return f"<unprintable {type(error).__name__}>"
