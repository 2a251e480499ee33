"""Describes functions and framework tools uniformly, without importing any framework."""

import contextlib
import copy
import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from agentraft_ray._util.declarations import declaration_on
from agentraft_ray._util.signatures import read_signature
from agentraft_ray._values.annotations import is_routine
from agentraft_ray.errors import InvalidConfig

# The attributes used by OpenAI Agents, Strands, LangChain or PydanticAI, and plain functions.
_NAME_ATTRIBUTES = ("qualified_name", "tool_name", "name", "__name__")
_FUNCTION_ATTRIBUTES = ("coroutine", "func", "function", "__wrapped__")


@dataclass(frozen=True, slots=True)
class ToolInfo:
    """A guard's description of a tool.

    Attributes:
        name: The name under which a model calls the tool.
        parameters: The names of its parameters, or None if they are unknown or it accepts any
            keyword.
        defaults: The default values of its parameters.
        function: Its Python function, if that is known.
    """

    name: str
    parameters: frozenset[str] | None = None
    defaults: Mapping[str, Any] = field(default_factory=dict)
    function: Callable[..., Any] | None = None


def name_of(tool: object) -> str | None:
    """Return the name of a tool, or None if it has none."""
    if isinstance(tool, str):
        return tool
    return next(
        (
            name
            for attribute in _NAME_ATTRIBUTES
            if isinstance(name := getattr(tool, attribute, None), str)
        ),
        None,
    )


def traced_name(tool: object) -> str | None:
    """Return the name of a tool in the trace, which is the declared name for an effect."""
    return name_of(declaration_on(function_of(tool)) or tool)


def functions_of(tool: object) -> list[Callable[..., Any]]:
    """Return the Python functions of a tool. A LangChain tool can have a sync and an async one."""
    first = function_of(tool)
    second = getattr(tool, "func", None)
    return [function for function in (first, second) if callable(function)]


def function_of(tool: object) -> Callable[..., Any] | None:
    """Return the Python function of a tool, or None if it has none."""
    if is_routine(tool) or inspect.isclass(tool):
        return tool
    inner = (
        ()
        if name_of(tool) is None
        else (getattr(tool, attribute, None) for attribute in _FUNCTION_ATTRIBUTES)
    )
    for function in (*inner, tool):
        if callable(function):
            return function
    return None


def describe_tool(tool: object, name: str | None = None) -> ToolInfo:
    """Return the description of a tool. Raises InvalidConfig if it has no name."""
    name = name or traced_name(tool)
    if not name or name == "<lambda>":
        raise InvalidConfig(
            "a guarded tool must be a named function, a tool or the name of a tool, got "
            f"{tool!r:.100}."
        )
    function = function_of(tool)
    signature = _signature(function)
    if signature is None:
        return ToolInfo(name, function=function)
    parameters = signature.parameters.values()
    is_open = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
    defaults = {
        parameter.name: parameter.default
        for parameter in parameters
        if parameter.default is not parameter.empty
    }
    for key, default in list(defaults.items()):
        # A pydantic default, as in `amount: int = Field(...)`.
        if type(default).__name__ == "FieldInfo":
            del defaults[key]
            if not default.is_required() and default.default_factory is None:
                defaults[key] = default.default
    return ToolInfo(name, None if is_open else frozenset(signature.parameters), defaults, function)


def describe_schema(name: str, schema: Mapping[str, Any]) -> ToolInfo:
    """Return the description of a tool whose arguments have this JSON Schema."""
    properties = schema.get("properties", {})
    defaults = {
        key: property_schema["default"]
        for key, property_schema in properties.items()
        if isinstance(property_schema, Mapping) and "default" in property_schema
    }
    return ToolInfo(
        name,
        frozenset(properties) if properties and not schema.get("additionalProperties") else None,
        defaults,
    )


def bind_arguments(
    function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a call's arguments by parameter name, including defaults.

    Raises:
        TypeError: The function does not accept the arguments.
    """
    if isinstance(function, partial):
        return bind_arguments(function.func, function.args + args, {**function.keywords, **kwargs})
    signature = _signature(function)
    if signature is None:
        return {"args": args, **kwargs} if args else dict(kwargs)
    return bind_to(signature, args, kwargs)


def bind_to(
    signature: inspect.Signature, args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the result of `bind_arguments` for a function with this signature."""
    bound = signature.bind_partial(*args, **kwargs)
    bound.apply_defaults()
    arguments: dict[str, Any] = {}
    for name, value in bound.arguments.items():
        arguments |= (
            value
            if signature.parameters[name].kind is inspect.Parameter.VAR_KEYWORD
            else {name: value}
        )
    return arguments


def snapshot(
    arguments: Mapping[str, Any], defaults: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Return a deep copy of arguments. `defaults` and values that cannot be copied are shared."""
    copies = dict(arguments)
    for name, value in arguments.items():
        if type(value) in (str, int, float, bool) or (defaults and defaults.get(name) is value):
            continue
        with contextlib.suppress(TypeError, copy.Error):
            copies[name] = copy.deepcopy(value)
    return copies


def is_local(tool: object) -> bool:
    """Return True if a tool is a Python function or holds one, unless it is a generic proxy.

    A proxy, such as the function behind an MCP tool of LangChain, accepts any keyword and is not
    named after the tool.
    """
    function = function_of(tool)
    if not is_routine(function):
        return False
    signature = _signature(function)
    return (
        signature is None
        or name_of(function) == name_of(tool)
        or all(item.kind is not item.VAR_KEYWORD for item in signature.parameters.values())
    )


def _signature(function: Callable[..., Any] | None) -> inspect.Signature | None:
    try:
        return None if function is None else read_signature(function)
    except TypeError, ValueError:  # Some built-in functions have no signature.
        return None
