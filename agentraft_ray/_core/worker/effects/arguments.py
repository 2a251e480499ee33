"""The arguments of a declared effect, as its rules, its identity and its function receive them."""

import dataclasses
import datetime as dt
import inspect
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import msgspec

from agentraft_ray._util.signatures import read_signature
from agentraft_ray._values.annotations import evaluate_deferred
from agentraft_ray.errors import NonRetryableError
from agentraft_ray.guard._rules import DeclaredEffect
from agentraft_ray.guard._tools import bind_arguments

# The classes whose instances frameworks inject into tools, by package.
_CONTEXTS = {
    "agent_framework": ("FunctionInvocationContext",),
    "agentraft_ray": ("BaseContext",),
    "agents": ("RunContextWrapper",),
    "agno": ("RunContext",),
    "google": ("ReadonlyContext",),
    "langchain_core": ("BaseRunManager",),
    "langgraph": ("Runtime", "ToolRuntime"),
    "pydantic_ai": ("RunContext",),
    "strands": ("Agent", "ToolContext"),
    "workflows": ("Context",),
}
_CONTAINERS = {"Annotated", "Dict", "List", "Mapping", "None", "Optional", "Sequence"}
_METADATA = re.compile(r""", (['"]|[\w.]+\().*""")  # A description or `Field` in `Annotated`.
_SCALARS = frozenset({str, int, bool, type(None)})
_PARSED = UUID | Decimal | dt.date | dt.time
_MAX_EXACT_FLOAT = 2**53


class EffectFunction:
    """The parameters of a declared function, which are slow to read."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.signature = read_signature(function)
        self.annotations = evaluate_deferred(function)
        self.is_method = next(iter(self.signature.parameters), "") == "self"

    def injected_parameters(self, offered: Collection[str]) -> set[str]:
        """Return the parameters that a framework supplies, if it offers the others to a model."""
        names = self.signature.parameters.keys()
        return names - offered if names >= {*offered} else set()

    def replace_arguments(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any], values: Mapping[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return a call's arguments with `values` in place of the arguments of the same name.

        Raises:
            TypeError: The function does not accept the arguments.
        """
        bound = self.signature.bind(*args, **kwargs)
        for name, given in bound.arguments.items():
            bound.arguments[name] = (
                {key: values.get(key, item) for key, item in given.items()}
                if self.signature.parameters[name].kind is inspect.Parameter.VAR_KEYWORD
                else values.get(name, given)
            )
        return bound.args, bound.kwargs


def without_contexts(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return a call's arguments without `self` and framework contexts."""
    return {
        name: value
        for at, (name, value) in enumerate(arguments.items())
        if not (at == 0 and (name == "self" or (name == "cls" and isinstance(value, type))))
        and (type(value) in _SCALARS or not _is_context(value))
    }


def _is_context(value: object) -> bool:
    return any(
        kind.__name__ in _CONTEXTS.get(kind.__module__.partition(".")[0], ())
        for kind in type(value).__mro__
    )


def identifying(
    arguments: Mapping[str, Any], defaults: Mapping[str, Any], annotations: Mapping[str, Any]
) -> dict[str, Any]:
    """Return arguments in the form that identifies a model's call: JSON, without defaults.

    A record includes the name of its class, unless its annotation names only that class.
    """
    return {
        name: value if type(value) in _SCALARS else _as_json(value, str(annotations.get(name)))
        for name, value in arguments.items()
        if name not in defaults or not _is_default(value, defaults[name])
    }


def _is_default(value: Any, default: Any) -> bool:
    # A model passes these types as JSON data.
    is_converted = isinstance(default, Enum | tuple)
    return is_same(value, default) or (is_converted and is_same(value, _as_json(default, "")))


def spelled_like(given: Any, validated: Any) -> Any:
    """Return a model's JSON data in the form that `identifying` finds equal to a call from code.

    Only the types of `validated` are used, because a default factory or a validator can return
    another value in each call.
    """
    if isinstance(validated, _PARSED):
        with suppress(msgspec.ValidationError):
            return msgspec.convert(given, type(validated))
    if isinstance(given, list) and isinstance(validated, list | tuple):
        return [*map(spelled_like, given, validated, strict=False), *given[len(validated) :]]
    if not isinstance(given, dict):
        return given
    fields, defaults = _fields_of(validated) or (validated, {})
    if not isinstance(fields, Mapping):
        return given
    typed = {name: spelled_like(item, fields.get(name)) for name, item in given.items()}
    return {
        name: item
        for name, item in typed.items()
        if name not in defaults or not _is_default(item, defaults[name])
    }


def _fields_of(value: Any) -> tuple[dict[str, Any], dict[str, Any]] | None:
    """Return the values and defaults of a dataclass's or model's fields, or else None."""
    declared: Mapping[str, Any]
    if dataclasses.is_dataclass(value):
        declared = {field.name: field for field in dataclasses.fields(value)}
        values = {name: getattr(value, name) for name in declared}
    elif hasattr(value, "model_fields_set"):
        declared = type(value).model_fields
        values = dict(value)
    else:
        return None
    # Other factories are not called, because they can return another value each time.
    return values, {
        name: field.default_factory() if field.default_factory in (list, dict) else field.default
        for name, field in declared.items()
    }


def _record(
    kind: type, fields: Mapping[str, Any], defaults: Mapping[str, Any], annotation: str
) -> Any:
    data = identifying(fields, defaults, evaluate_deferred(kind))
    names = set(re.findall(r"\b[A-Z]\w*\b(?!\.)", _METADATA.sub("", annotation))) - _CONTAINERS
    return data if names == {kind.__name__} else {kind.__name__: data}


def _as_json(value: Any, annotation: str) -> Any:
    if isinstance(value, Decimal) and value.is_finite() and Decimal(str(float(value))) == value:
        value = float(value)  # 50, 50.0 and 50.00 are one amount.
    elif isinstance(value, Enum | _PARSED):
        value = msgspec.to_builtins(value)
    elif (record := _fields_of(value)) is not None:
        return _record(type(value), *record, annotation)
    if isinstance(value, dict):
        return {key: _as_json(item, annotation) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_as_json(item, annotation) for item in value]
    is_whole = type(value) is float and value.is_integer() and abs(value) <= _MAX_EXACT_FLOAT
    return int(value) if is_whole else value


def call_as_checked(
    effect: DeclaredEffect,
    arguments: Mapping[str, Any],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
) -> Any:
    """Call the function of an effect whose start is recorded with `arguments`.

    Raises:
        NonRetryableError: An argument differs from the value that the rules received.
    """
    received = bind_arguments(effect.function, args, kwargs)
    checked = {**effect.guard.checked_defaults(effect.name), **arguments}
    changed = [
        name for name, value in checked.items() if not is_same(received.get(name, value), value)
    ]
    if changed and not effect.guard.shadow:
        raise NonRetryableError(
            f"the effect {effect.name!r} did not run, because {changed} changed after its guard's "
            "check. Change arguments before the call, or inside the decorated function."
        )
    return effect.function(*args, **kwargs)


def is_same(first: Any, second: Any) -> bool:
    """Return True if two arguments are known to be equal."""
    try:
        return first is second or bool(first == second)
    except ValueError:  # an array has no truth value
        return False
